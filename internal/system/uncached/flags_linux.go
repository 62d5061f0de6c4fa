package uncached

import "syscall"

const directFlag = syscall.O_DIRECT
