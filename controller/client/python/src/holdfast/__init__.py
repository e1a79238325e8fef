"""Client of Holdfast, a replicated key store with at most one running backend per key.

`Client` is for programs with threads, `aio.Client` for asyncio. Both connect to keys, follow backends, hold keys and watch them.
"""

from . import aio
from ._deadlines import Lost
from ._exec import ExecOutput, Execution
from ._holder_watch import HolderWatch
from ._lease import Lease
from .client import Client
from .errors import (
    BackendEnded,
    BadAnswer,
    Cancelled,
    HistoryGone,
    HoldfastError,
    LeaseLost,
    OutcomeUnknown,
    Refused,
    Unreachable,
)
from .records import (
    Alarm,
    Backend,
    Certificate,
    Files,
    FilesLoss,
    FilesStore,
    KeptKey,
    KeyHost,
    KeyStatus,
    KeyUrlInfo,
    KnownKey,
    Save,
    Template,
    TemplateHistory,
    TemplateVersion,
)
from .types import (
    Connection,
    ConnectOptions,
    FilesConfig,
    HeldKey,
    Holder,
    Key,
    KeyEvent,
    KeyList,
    SpawnConfig,
    Status,
)

__all__ = [
    "Alarm",
    "Backend",
    "BackendEnded",
    "BadAnswer",
    "Cancelled",
    "Certificate",
    "Client",
    "ConnectOptions",
    "Connection",
    "ExecOutput",
    "Execution",
    "Files",
    "FilesConfig",
    "FilesLoss",
    "FilesStore",
    "HeldKey",
    "HistoryGone",
    "Holder",
    "HolderWatch",
    "HoldfastError",
    "KeptKey",
    "Key",
    "KeyEvent",
    "KeyHost",
    "KeyList",
    "KeyStatus",
    "KeyUrlInfo",
    "KnownKey",
    "Lease",
    "LeaseLost",
    "Lost",
    "OutcomeUnknown",
    "Refused",
    "Save",
    "SpawnConfig",
    "Status",
    "Template",
    "TemplateHistory",
    "TemplateVersion",
    "Unreachable",
    "aio",
]
