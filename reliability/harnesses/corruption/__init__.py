"""Row 6: corruption is detected and repaired, and is never served or replicated.

PURE.
"""

from reliability.harnesses.corruption import bits, clusters, files

HARNESSES = (*bits.HARNESSES, *files.HARNESSES, *clusters.HARNESSES)
