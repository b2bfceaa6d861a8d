"""The Watch service, with the test in the role of the node."""

import pytest

from tests.etcd.test_port import Call, record, reply, watching


@pytest.mark.parametrize(("start", "expected"), [(100, []), (6, []), (5, [5])])
async def test_progress_is_never_before_the_start_revision(start, expected):
    call = watching(start_revision=start)
    call.send(progress_request={})
    call.link.frames[0](reply(1, 5))
    assert [answer.header.revision for answer in call.answers()] == expected


async def test_created_precedes_the_first_event():
    call = Call("/etcdserverpb.Watch/Watch")
    call.send(create_request={"key": b"a"})
    call.link.frames[0]((1, 1, 0, 1, 1, 1, 9, 0, ((0, record("a", 6), None),), 6, False))
    assert [answer.header.revision for answer in call.answers()] == [5, 6]
