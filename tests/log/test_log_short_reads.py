"""Short nonblocking reads are not taken for damage (readv(2), BUGS)."""

import subprocess
import sys

import pytest
import search_path

SHORT_READS = """
#define _GNU_SOURCE
#include <sys/uio.h>
#include <unistd.h>
/* As Linux 5.9 and 5.10: half of it, then nothing, as if the file ended there. */
ssize_t preadv2(int fd, const struct iovec *parts, int count, off_t at, int flags)
{
    (void)count, (void)flags;
    return at == 4096 ? pread(fd, parts->iov_base, parts->iov_len / 2, at) : 0;
}
ssize_t preadv64v2(int fd, const struct iovec *parts, int count, off_t at, int flags)
{
    return preadv2(fd, parts, count, at, flags);
}
"""

READER = """
import sys
from pathlib import Path
from log_helpers import PREFIX, numbered, open_log
log = open_log(Path(sys.argv[1]))
log.writer.append(numbered(0, 50))
for read in (
    lambda nowait: log.reader.read_frames(0, 50, PREFIX, nowait=nowait),
    lambda nowait: log.reader.read_batches(0, 0, nowait=nowait),
    lambda nowait: log.reader.read_frames_reverse(49, 0, PREFIX, nowait=nowait),
):
    try:
        read(True)
    except BlockingIOError:
        print("would wait", len(read(False)[0]) > 1000)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="the flag and its fault are Linux'")
def test_short_nonblocking_read_is_not_damage(tmp_path):
    (tmp_path / "short.c").write_text(SHORT_READS)
    library = tmp_path / "short.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, tmp_path / "short.c"], check=True)
    environment = search_path.inherited() | {"LD_PRELOAD": str(library)}
    command = [sys.executable, "-c", READER, str(tmp_path / "log")]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert (done.stdout.splitlines(), done.stderr) == (["would wait True"] * 3, "")
