"""Collects the errors of a configuration, so that one start reports all of them.

Each check is a block under `guard`, which records its error and continues after the block. An error that only follows
from another one is left out by one rule: a check that reads a *doubtful* setting is abandoned. A setting is doubtful if
its value could not be read, or if a check that names it in `guard` has failed, because its value will change:

    with problems.guard("data_dir"):      data_dir = ""      "data_dir must not be empty"
    with problems.guard():                reads data_dir     abandoned: backup_dir is not said to be inside it

A setting becomes doubtful only together with an error, so an abandoned check never lets a node start.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import fields
from typing import Any

from danube_raft.config.settings import Config
from danube_raft.errors import ConfigInvalid, Fatal


class Undecidable(Exception):
    """A check has read a doubtful value."""


class Problems:
    """The errors that were found so far."""

    def __init__(self) -> None:
        self.messages: list[str] = []
        self.hints: list[str] = []
        """Possible causes of an error, which are not reported alone."""
        self.doubtful_settings: set[str] = set()
        self.has_unreadable_values = False
        """Whether defaults stand in for values that could not be read."""

    def add(self, message: str, *doubtful_settings: str) -> None:
        """Record an error, unless another check has found it too."""
        if message not in self.messages:
            self.messages.append(message)
        self.doubtful_settings.update(doubtful_settings)

    @contextmanager
    def guard(self, *doubtful_settings: str) -> Iterator[None]:
        """Record the error of the block, and continue after it. An error makes these settings doubtful."""
        try:
            yield
        except Fatal as error:
            self.add(error.message, *doubtful_settings)
        except Undecidable:
            assert self.messages, "a value is doubtful only after an error"

    def watch(self, config: Config) -> Config:
        """Return a copy for checks under `guard`, whose doubtful settings cannot be read."""
        doubtful_settings = self.doubtful_settings

        class WatchedConfig(Config):
            def __getattribute__(self, name: str) -> Any:
                if name in doubtful_settings:
                    raise Undecidable(name)
                return super().__getattribute__(name)

        return WatchedConfig(**{setting.name: getattr(config, setting.name) for setting in fields(Config)})

    def raise_if_any(self) -> None:
        """Raise ConfigInvalid with all errors in one line."""
        if self.messages:
            raise ConfigInvalid(self.describe())

    def describe(self) -> str:
        """Return one line. Several errors are numbered, because a message may contain any punctuation."""
        if len(self.messages) == 1:
            return "; ".join([*self.messages, *self.hints])
        errors = [f"({number}) {message}" for number, message in enumerate(self.messages, 1)]
        return f"the configuration has {len(errors)} errors: " + "; ".join([*errors, *self.hints])


@contextmanager
def collect_problems(problems: Problems | None) -> Iterator[Problems]:
    """Yield the caller's collection, which the caller reports. Without one, raise the errors after the block."""
    collection = problems or Problems()
    yield collection
    if problems is None:
        collection.raise_if_any()
