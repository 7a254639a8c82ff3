"""The command line on a pseudo-terminal.

Text is wrapped at the terminal's width.
"""

import json
import os
import pty
import subprocess
import termios
from contextlib import suppress

import pytest

from rig import KVINDEX


def printed_lines(columns, *arguments):
    """Runs kvindex on a terminal of this width. The output must fit into the terminal's buffer."""
    reader, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (24, columns))
    # The terminal's width must outrank this variable.
    env = {"COLUMNS": "80", "NO_COLOR": "1"}
    subprocess.run([KVINDEX, *arguments], stdout=terminal, env=env, check=True)
    os.close(terminal)
    output = b""
    # Linux ends the output of a closed terminal with an error.
    with suppress(OSError):
        while chunk := os.read(reader, 4096):
            output += chunk
    os.close(reader)
    return output.decode().splitlines()


@pytest.mark.parametrize("columns", [50, 96])
def test_text_is_wrapped_at_the_width_of_the_terminal(columns, own_network, folder):
    log = folder / "requests.jsonl"
    chat = {"model": "m", "messages": [{"role": "user", "content": "Hello."}]}
    log.write_text(json.dumps(chat) + "\n")
    lines = printed_lines(columns, "explain", "--prompts", log)
    first_paragraph = lines[: lines.index("")]
    assert columns - 15 < max(map(len, first_paragraph)) <= columns
