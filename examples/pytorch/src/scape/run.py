# SPDX-License-Identifier: Apache-2.0
"""`python -m scape.run` is torchrun with a static rendezvous that admits only the job's nodes.

See docs/pytorch/launching.md in the repository.
"""

if __name__ == "__main__":
    from ._launch import main

    main()
