//go:build !unix

package clusterfile

import (
	"io/fs"
	"os"
)

// copyOwner does nothing on a system whose files have no numeric owner.
func copyOwner(*os.File, fs.FileInfo) {}
