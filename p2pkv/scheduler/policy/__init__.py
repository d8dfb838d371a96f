"""Loads and runs routing policies, which are ``EndpointPickerConfig`` files that may use llm-d's plugin types."""
