//go:build pkcs11 && linux

package main

import (
	"testing"

	"github.com/rogpeppe/go-internal/testscript"
)

// Scripts with the installed pcscd, which each script starts as root in namespaces of its own.
func TestPCSCScripts(t *testing.T) {
	t.Parallel()
	testscript.Run(t, testscript.Params{Dir: "testdata/pcsc", RequireExplicitExec: true})
}
