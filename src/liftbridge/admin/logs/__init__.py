"""Operations on log files: finding, reading, comparing and republishing them."""

LOG_DIRECTORIES = "a data directory, its streams directory, the directory of a stream, or that of a partition"
