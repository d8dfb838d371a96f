"""Runs commands in the virtual machine."""

import multiprocessing
from concurrent.futures import ProcessPoolExecutor


def unconfined():
    pass


def run(confine, function, *arguments):
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork"), confine) as child:
        return child.submit(function, *arguments).result()
