"""`danube-raft top`: which nodes it queries for their load."""

from unittest.mock import Mock

import pytest

from danube_raft.errors import PermissionDenied
from danube_raft.node.kv_server.reports.status import NON_ADMIN_STATUS_FIELDS
from danube_raft_cli.diagnostics.survey import Survey, SurveyedNode
from danube_raft_cli.diagnostics.top import collect_load


def test_top_sends_no_usage_request_for_non_admin():
    """The node would reject the request and count it as an error."""
    store, node = Mock(), SurveyedNode("h:1", status=dict.fromkeys(NON_ADMIN_STATUS_FIELDS, 1))
    with pytest.raises(PermissionDenied, match="access key of an admin"):
        collect_load(store, Survey([node]))
    store.usage.assert_not_called()
