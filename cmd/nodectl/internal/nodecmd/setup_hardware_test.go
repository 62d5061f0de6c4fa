//go:build pkcs11 && linux

package nodecmd

import (
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

func TestNodeSetupWithACard(t *testing.T) {
	testtier.Programs(t, "pcscd", "unshare", "ip")
	testtier.Root(t)
	runScripts(t, "card")
}

func TestNodeSetupWithAToken(t *testing.T) { runScripts(t, "token", "scratch", "prepare") }
