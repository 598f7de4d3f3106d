"""Processes of a job that belong to no deployment. They start at once, and log into ROOT."""

from pathlib import Path

import harness
from harness.program import Program

from .jobs import ROOT

__all__ = ["Mount", "Program", "Service"]


class Service(harness.Process):
    def __init__(self, name: str, command: list[str]) -> None:
        super().__init__(command, ROOT / f"{name}.log")
        self.launch()


class Mount(harness.Mount):
    def __init__(self, point: Path, command: list[str]) -> None:
        point.mkdir(exist_ok=True)
        super().__init__(command, ROOT / f"{point.name}.log", point)
        self.launch()
