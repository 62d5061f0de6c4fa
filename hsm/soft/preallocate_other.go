//go:build !linux

package soft

import "os"

func preallocate(*os.File, int64) {}
