# SPDX-License-Identifier: Apache-2.0
"""tether.py PIPE COMMAND... becomes COMMAND, whose process group dies when PIPE has no writer.

The launcher holds the only writing end, so the kernel ends the workers however the launcher ends.
Unlike PR_SET_PDEATHSIG, that includes their children, such as the program behind a shell script.
This runs as a plain script, since importing the package would import torch.
"""

import fcntl
import os
import select
import signal
import sys


def main(path: str, *command: str) -> None:
    pipe = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    os.set_inheritable(pipe, True)
    fcntl.fcntl(pipe, fcntl.F_SETOWN, -os.getpid())  # torch gives each worker a group of its own.
    fcntl.fcntl(pipe, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(pipe, fcntl.F_SETFL, os.O_ASYNC)
    if select.select([pipe], [], [], 0)[0]:
        sys.exit("scape.run: the launcher has ended")
    for ignored_by_python in signal.SIGPIPE, signal.SIGXFSZ:
        signal.signal(ignored_by_python, signal.SIG_DFL)
    os.execvp(command[0], command)


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except OSError as error:
        sys.exit(f"scape.run: cannot start {sys.argv[2]}: {error}")
