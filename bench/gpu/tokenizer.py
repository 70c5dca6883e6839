# SPDX-License-Identifier: Apache-2.0
"""A subword tokenizer for source code. It needs no package, no download and no random numbers.

A pattern cuts the text into words, which end at underscores and changes of case too. The tokens
are all bytes and the most frequent words. Other words are matched greedily, as in WordPiece.
"""

from __future__ import annotations

import multiprocessing
import os
import re
from array import array
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial

WORD = re.compile(
    rb"[ _.]?(?:[A-Z]?[a-z]{1,24}|[A-Z]{1,24}(?![a-z]))"  # letters
    rb"| ?[0-9]{1,3}"
    rb"| ?[^\sA-Za-z0-9]{1,16}"  # punctuation, and all that is not ASCII
    rb"|\s{1,64}(?!\S)|\s"  # The last space belongs to the next word.
)
END_OF_FILE = 0  # the token of a byte that source code lacks
FILES_PER_TASK = 256
COUNTED_TASKS = 16  # The words' frequencies are those of so many tasks' files.


def _count(texts: list[bytes]) -> Counter[bytes]:
    return Counter(WORD.findall(b"\n".join(texts)))


def _encode(vocabulary: list[bytes], texts: list[bytes]) -> bytes:
    ids = {word: index for index, word in enumerate(vocabulary)}
    tokens = array("H")
    for text in texts:
        for word in WORD.findall(text):
            while (token := ids.get(word)) is None:
                end = next(end for end in range(len(word) - 1, 0, -1) if word[:end] in ids)
                tokens.append(ids[word[:end]])
                word = word[end:]
            tokens.append(token)
        tokens.append(END_OF_FILE)
    return tokens.tobytes()


def tokenize(texts: list[bytes], vocabulary_size: int) -> bytes:
    """Returns the tokens of all texts as uint16. The vocabulary comes from the last texts."""
    tasks = [texts[i : i + FILES_PER_TASK] for i in range(0, len(texts), FILES_PER_TASK)]
    cores = len(os.sched_getaffinity(0))
    with ProcessPoolExecutor(cores, multiprocessing.get_context("spawn")) as pool:
        counts: Counter[bytes] = Counter()
        for each in pool.map(_count, tasks[-COUNTED_TASKS:]):
            counts.update(each)
        words = sorted((w for w in counts if len(w) > 1), key=lambda word: (-counts[word], word))
        vocabulary = [*(bytes([byte]) for byte in range(256)), *words][:vocabulary_size]
        return b"".join(pool.map(partial(_encode, vocabulary), tasks))
