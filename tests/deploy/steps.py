"""Runs the steps of a suite, and waits for conditions."""

import os
import sys
import time


class Failure(AssertionError):
    pass


def wait(what, condition, timeout=120):
    """Returns the first true result of `condition()`. A Failure counts as false, and is reported on a timeout."""
    deadline, pause = time.monotonic() + timeout, 0.05
    while True:
        reason = ""
        try:
            if result := condition():
                return result
        except Failure as failure:
            reason = f"\n{failure}"
        if time.monotonic() > deadline:
            raise Failure(f"timeout after {timeout} s of waiting for {what}{reason}")
        time.sleep(pause)
        pause = min(2 * pause, 1)


def run_steps(steps, *arguments):
    """Calls the functions in order, or those that ONLY names. A step may depend on the steps before it."""
    names = [step.__name__ for step in steps]
    selected = os.environ.get("ONLY", "").split() or names
    if unknown := set(selected) - set(names):
        sys.exit(f"unknown step {min(unknown)}: set ONLY to one or more of: {' '.join(names)}")
    for step in steps:
        if step.__name__ in selected:
            start = time.monotonic()
            step(*arguments)
            print(f"ok {time.monotonic() - start:4.0f} s  {step.__name__}", flush=True)
