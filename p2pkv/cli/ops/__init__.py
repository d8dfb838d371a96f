"""Commands that inspect or operate a running agent."""
