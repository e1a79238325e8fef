"""The methods of `Management` for asyncio, with the same signatures and documentation."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

from ._management import Management

P = ParamSpec("P")
T = TypeVar("T")


def _awaited(method: Callable[Concatenate[Management, P], T]) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    @wraps(method)
    async def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Any:
        return await self._call(lambda client: method(client, *args, **kwargs))

    return call


def _iterated(method: Callable[Concatenate[Management, P], Iterator[T]]) -> Callable[Concatenate[Any, P], AsyncIterator[T]]:
    @wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Any:
        return self._stream(lambda client: method(client, *args, **kwargs))

    return call


class AsyncManagement:
    """A base class of `aio.Client`, whose `_call` and `_stream` run each method in a thread."""

    put_template = _awaited(Management.put_template)
    template = _awaited(Management.template)
    templates = _iterated(Management.templates)
    delete_template = _awaited(Management.delete_template)
    template_history = _awaited(Management.template_history)
    rollback_template = _awaited(Management.rollback_template)
    keep_key = _awaited(Management.keep_key)
    unkeep_key = _awaited(Management.unkeep_key)
    wake_key = _awaited(Management.wake_key)
    cancel_alarm = _awaited(Management.cancel_alarm)
    kept_keys = _iterated(Management.kept_keys)
    key_status = _awaited(Management.key_status)
    prevent_renewal = _awaited(Management.prevent_renewal)
    allow_renewal = _awaited(Management.allow_renewal)
    all_keys = _iterated(Management.all_keys)
    delete_key = _awaited(Management.delete_key)
    change_key_env = _awaited(Management.change_key_env)
    key_env = _awaited(Management.key_env)
    add_host = _awaited(Management.add_host)
    hosts = _iterated(Management.hosts)
    remove_host = _awaited(Management.remove_host)
    certificates = _iterated(Management.certificates)
    install_certificate = _awaited(Management.install_certificate)
    remove_certificate = _awaited(Management.remove_certificate)
    key_url = _awaited(Management.key_url)
    revoke_key_tokens = _awaited(Management.revoke_key_tokens)
    revoke_backend_tokens = _awaited(Management.revoke_backend_tokens)
    backend = _awaited(Management.backend)
    backends = _iterated(Management.backends)
    logs = _iterated(Management.logs)
    files = _awaited(Management.files)
    list_files = _iterated(Management.list_files)
    files_history = _awaited(Management.files_history)
    save_files = _awaited(Management.save_files)
    forget_files_save = _awaited(Management.forget_files_save)
    copy_files = _awaited(Management.copy_files)
    restore_files = _awaited(Management.restore_files)
    delete_files = _awaited(Management.delete_files)
    files_stores = _awaited(Management.files_stores)
    take_over_files = _awaited(Management.take_over_files)
