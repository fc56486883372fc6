"""The commands of the laboratory start their own clusters, so they need no fake one."""

from __future__ import annotations

import pytest
from support import command_line


@pytest.fixture
def invoke():
    return command_line.invoke
