package clustertest

import (
	"os"
	"runtime/debug"
)

// Clusters allocate much and keep little, so their tests take less time if garbage is collected less often.
func init() {
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(400)
	}
}
