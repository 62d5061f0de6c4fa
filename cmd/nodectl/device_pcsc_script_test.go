//go:build pkcs11 && linux

package main

import (
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/keycustodian/keycustodian/internal/dev/releasetest"
)

// Scripts with the installed pcscd, which each script starts as root in namespaces of its own.
func TestPCSCScripts(t *testing.T) {
	t.Parallel()
	testscript.Run(t, testscript.Params{Dir: "testdata/pcsc", RequireExplicitExec: true})
}

func TestReleasedPCSCScripts(t *testing.T) {
	t.Parallel()
	releasetest.Each(t, func(t *testing.T, r releasetest.Release) {
		r.RunScripts(t, releasetest.PCSC, testscript.Params{RequireExplicitExec: true})
	})
}
