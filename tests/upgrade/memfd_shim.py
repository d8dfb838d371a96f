"""Adds the memfd names that releases up to 1.1.0 need to a Python that lacks them, such as uv's.

It also serves as each release's ``sitecustomize``, for the release's child processes.
"""

import ctypes
import fcntl
import os

OS_CONSTANTS = {"MFD_CLOEXEC": 1, "MFD_ALLOW_SEALING": 2, "MFD_HUGETLB": 4, "MFD_HUGE_2MB": 21 << 26}
FCNTL_CONSTANTS = {"F_ADD_SEALS": 1033, "F_GET_SEALS": 1034, "F_SEAL_SEAL": 1, "F_SEAL_SHRINK": 2, "F_SEAL_GROW": 4}


def memfd_create(name, flags=OS_CONSTANTS["MFD_CLOEXEC"]):
    fd = ctypes.CDLL(None, use_errno=True).memfd_create(os.fsencode(name), flags)
    if fd < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return fd


if not hasattr(os, "memfd_create"):
    vars(os).update(OS_CONSTANTS, memfd_create=memfd_create)
    vars(fcntl).update(FCNTL_CONSTANTS)
