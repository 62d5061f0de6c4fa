//go:build pkcs11 && linux

package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

func TestPKCS11Scripts(t *testing.T) {
	t.Parallel()
	testscript.Run(t, withSoftHSM())
}

// withSoftHSM gives each script SoftHSM2's module in $MODULE, and a folder of tokens.
func withSoftHSM() testscript.Params {
	return testscript.Params{
		Dir: "testdata/pkcs11",
		Setup: func(env *testscript.Env) error {
			s, err := devcmd.OpenSoftHSM(filepath.Join(env.WorkDir, "softhsm"))
			if err != nil {
				return err
			}
			env.Setenv("MODULE", s.Module)
			env.Setenv("SOFTHSM2_CONF", s.ConfigPath())
			env.Setenv("XDG_STATE_HOME", filepath.Join(env.WorkDir, "state"))
			return nil
		},
		Cmds: map[string]func(*testscript.TestScript, bool, []string){
			"exit": proctest.ExitCommand,
			// token LABEL NAME sets $NAME and $NAME_SERIAL to the URI and the serial of a
			// token.
			"token": func(ts *testscript.TestScript, _ bool, args []string) {
				ts.Check(ts.Exec("nodectl", "device", "list", "--local", "--module", ts.Getenv("MODULE"), "-o", "json"))
				var list []devicecmd.LocalToken
				ts.Check(json.Unmarshal([]byte(ts.ReadFile("stdout")), &list))
				for _, t := range list {
					if t.Token == args[0] {
						ts.Setenv(args[1], t.URI)
						ts.Setenv(args[1]+"_SERIAL", t.Serial)
						return
					}
				}
				ts.Fatalf("no token %s in %+v", args[0], list)
			},
			"private": func(ts *testscript.TestScript, _ bool, args []string) {
				for _, name := range args {
					ts.Check(os.Chmod(ts.MkAbs(name), 0o600))
				}
			},
		},
		RequireExplicitExec: true,
	}
}
