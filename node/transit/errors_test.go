package transit_test

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/custodian"
)

func TestRotateLeavesADisabledKey(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.play("off", "-")
	s.refuses("PUT db/keys/off/rotate", "", 400, "nodectl key enable db/off@3")
	s.must("PUT db/keys/off", "")
	if got := s.states("db/off"); got != "disabled, disabled, disabled" {
		t.Errorf("after rotate and create: %s", got)
	}
	s.play("part", "-@3")
	s.must("PUT db/keys/part/rotate", "")

	blind := s.another(custodian.FromClient(s.limited(fsm.Rotate)))
	blind.refuses("PUT db/keys/off/rotate", "", 400, "nodectl key enable db/off@3")
	blind.must("PUT db/keys/part/rotate", "")
}

func TestErrorsNameTheCause(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.play("app", "2 -@2")
	old := func(version int) string { return fmt.Sprintf("vault:v%d:%s", version, b64(strings.Repeat("x", 64))) }
	s.refuses("PUT db/decrypt/app", object("ciphertext", old(1)), 400, "min_decryption_version, which is 2")
	s.refuses("PUT db/rewrap/app", object("ciphertext", old(1)), 400, "min_decryption_version, which is 2")
	if _, said := s.ask("PUT db/decrypt/app", object("ciphertext", old(2))); strings.Contains(fmt.Sprint(said), "min_decryption_version") {
		t.Errorf("a version that an operator has disabled: %v", said)
	}
	s.refuses("PUT db/encrypt/app", object("plaintxt", ""), 400, "plaintxt")
	s.another(custodian.FromClient(s.limited(fsm.List|fsm.Create))).refuses("PUT web/keys/app", "", 403, `"create"`)
}

func TestUnknownMountOptionIsNamed(t *testing.T) {
	t.Parallel()
	owner := serve(t)
	for _, c := range [][2]string{
		{"a", `{"type":"transit","options":{"prefx":"a"}}`},
		{"b", `{"type":"transit","config":{"options":{"prefx":"a"}}}`},
		{"a/tune", `{"options":{"prefx":"b"}}`},
	} {
		if status, said := owner.ask("PUT sys/mounts/"+c[0], c[1]); status != 200 || !strings.Contains(fmt.Sprint(said["warnings"]), "prefx") {
			t.Errorf("%s: %d %v", c, status, said)
		}
	}
}

func TestFailureOfTheStateIsLogged(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		config, file := stateIn(t)
		config.Log = slog.New(slog.NewTextHandler(&log, nil))
		owner := ownerOf(t, config)
		owner.refuses("PUT nowhere", "", 404, "no handler")
		put(t, file, "{")
		for range 3 {
			owner.refuses("PUT auth/token/create", "", 500, "damaged")
			virtualtime.Sleep(6 * time.Second)
		}
		if text := log.String(); strings.Count(text, "\n") != 2 || strings.Count(text, "vault-tokens.json: the file is damaged") != 2 {
			t.Errorf("the log is %q", text)
		}
	})
}

func TestFilesOfAKilledAgentAreRemoved(t *testing.T) {
	t.Parallel()
	config, _ := stateIn(t)
	stays := map[string]bool{".vault-tokens.json.ABC.new": false, ".kms.json.ABC.new": true, ".vault-tokens.json.swp": true}
	for name := range stays {
		put(t, filepath.Join(config.State, name), "{")
	}
	ownerOf(t, config).create()
	for name, want := range stays {
		if _, err := os.Stat(filepath.Join(config.State, name)); (err == nil) != want {
			t.Errorf("%s: %v", name, err)
		}
	}
}
