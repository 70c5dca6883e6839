# SPDX-License-Identifier: Apache-2.0
"""`python -m scape.check` tests a job's links and predicts its step time.

See docs/pytorch/check.md in the repository.
"""

if __name__ == "__main__":
    from ._check.command import main

    main()
