"""Chooses a client's access token, and reads it from a file that may be rewritten at any time."""

from __future__ import annotations

import os
import stat

from ._controllers import TOKEN

#: Largest file with a token, in bytes, as for the command line.
TOKEN_FILE_BYTES_MAX = 64 * 1024


def choose_token(
    token: str | None, token_file: str | os.PathLike[str] | None
) -> tuple[str | None, str | None]:
    """Returns the token from these arguments or the environment, and the absolute path of its file."""
    if token and token_file:
        raise ValueError("token and token_file are both given; give only one of them")
    if token is None and token_file is None:
        token_file = os.environ.get("HOLDFAST_TOKEN_FILE")
    if not token_file:
        return os.environ.get("HOLDFAST_TOKEN") if token is None else token, None
    path = os.path.abspath(token_file)
    try:
        return _read(path), path
    except (OSError, ValueError) as error:
        error.add_note(f"token_file or HOLDFAST_TOKEN_FILE must name a file with an access token, got {path}")
        raise


def reread_token(path: str) -> str | None:
    """Returns the token that the file has now, or None for a pipe, which could block forever."""
    return _read(path) if stat.S_ISREG(os.stat(path).st_mode) else None


def _read(path: str) -> str:
    with open(path, "rb") as file:
        content = file.read(TOKEN_FILE_BYTES_MAX + 1)
    # A decoding error would carry the file's content.
    token = content.decode("utf-8-sig", errors="replace").strip()
    if not TOKEN.fullmatch(token) or len(content) > TOKEN_FILE_BYTES_MAX:
        raise ValueError(f"the file {path} must contain one access token in UTF-8, without quotes or `Bearer`")
    return token
