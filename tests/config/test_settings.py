"""The metadata from which the settings reference is generated."""

from dataclasses import fields

import pytest

from danube_raft.config import Config, load, setting_descriptions
from danube_raft.errors import ConfigInvalid


def test_every_setting_has_its_own_description_in_full_sentences():
    descriptions = list(setting_descriptions().values())
    assert len(set(descriptions)) == len(descriptions)
    assert [text for text in descriptions if not (text[0].isupper() and text.endswith("."))] == []


def test_no_config_section_mixes_stable_and_unstable_settings():
    sections = {(each.metadata["section"], each.metadata["unstable"]) for each in fields(Config)}
    assert len(dict(sections)) == len(sections)
    assert {("Backups", False), ("Event loop", True)} <= sections


def test_config_error_quotes_first_sentence_of_setting_description():
    with pytest.raises(ConfigInvalid) as caught:
        load(flags={"backup_keep": 0})
    assert caught.value.message.endswith("(number of backups retained in `backup_dir`)")
