# SPDX-License-Identifier: Apache-2.0
"""`python -m scape.run` starts and restarts workers like torchrun, but admits only the job's nodes.

See docs/pytorch/launching.md in the repository.
"""

if __name__ == "__main__":
    from ._launch.launcher import main

    main()
