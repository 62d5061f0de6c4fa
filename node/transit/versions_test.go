package transit_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/transit"
)

// another returns a second agent of the same cluster.
func (s *served) another(custodian custodian.Custodian) *served {
	return &served{s.TB, transit.New(transit.Config{Custodian: custodian}), s.cluster}
}

// states returns the states of a key's versions.
func (s *served) states(name string) string {
	s.Helper()
	key, err := custodian.FromClient(s.cluster.Client()).Key(s.Context(), name)
	if err != nil {
		s.Fatal(err)
	}
	var states []string
	for _, v := range key.Versions {
		states = append(states, string(v.State))
	}
	return strings.Join(states, ", ")
}

// play makes a key with three versions and takes steps with it. A number is set as min_decryption_version,
// and one with ! is refused. An operator disables with -, and enables with +. It returns the last warnings.
func (s *served) play(key, steps string) (warnings string) {
	s.Helper()
	operator := custodian.FromClient(s.cluster.Client())
	path, name := "PUT db/keys/"+key, "db/"+key
	s.must(path, "")
	s.must(path+"/rotate", "")
	s.must(path+"/rotate", "")
	for _, step := range strings.Fields(steps) {
		var err error
		switch step[0] {
		case '-':
			_, err = operator.DisableKey(s.Context(), name+step[1:])
		case '+':
			_, err = operator.EnableKey(s.Context(), name+step[1:])
		case '!':
			s.refuses(path+"/config", object("min_decryption_version", step[1:]), 400, "nodectl key enable "+name+"@1")
		default:
			status, said := s.ask(path+"/config", object("min_decryption_version", step))
			if warnings = fmt.Sprint(said["warnings"]); status != 200 {
				err = fmt.Errorf("%d %v", status, said)
			}
		}
		if err != nil {
			s.Fatalf("%s of %s: %v", step, steps, err)
		}
	}
	return warnings
}

// In whichever order a client and an operator act, the field enables only what it has disabled, and
// shows only what a client has set. A released agent disabled versions as an operator does.
func TestMinimumEnablesOnlyWhatItDisabled(t *testing.T) {
	t.Parallel()
	s := serve(t)
	for i, c := range []struct {
		steps, states string
		shown         float64
		warned        string // the versions that stay disabled
	}{
		{"3 1", "enabled, enabled, enabled", 1, ""},
		{"3 2", "disabled, enabled, enabled", 2, ""},
		{"2 3 3 0", "enabled, enabled, enabled", 1, ""},
		{"- 1 0", "disabled, disabled, disabled", 1, "[1 2 3]"},
		{"-@1 1 0", "disabled, enabled, enabled", 1, "[1]"},
		{"-@1 3 1", "disabled, enabled, enabled", 1, "[1]"},
		{"-@2 2 1", "enabled, disabled, enabled", 1, "[2]"},
		{"3 -@1 1", "disabled, enabled, enabled", 1, "[1]"},
		{"3 -@2 3 1", "enabled, disabled, enabled", 1, "[2]"},
		{"3 - 1", "disabled, disabled, disabled", 1, "[1 2 3]"},
		{"- 3 1", "disabled, disabled, disabled", 1, "[1 2 3]"},
		{"3 +@1", "enabled, disabled, enabled", 1, ""},
		{"3 +@1 1", "enabled, enabled, enabled", 1, ""},
		{"2 +@1 -@1 1", "disabled, enabled, enabled", 1, "[1]"},
		{"2 +@1 2", "disabled, enabled, enabled", 2, ""},
	} {
		key := fmt.Sprint("k", i)
		warnings := s.play(key, c.steps)
		if states, shown := s.states("db/"+key), s.must("GET db/keys/"+key, "")["min_decryption_version"]; states != c.states || shown != c.shown {
			t.Errorf("after %s: %s, and the field is %v", c.steps, states, shown)
		}
		if strings.Contains(warnings, c.warned+" stay disabled") != (c.warned != "") {
			t.Errorf("after %s: the warnings are %s", c.steps, warnings)
		}
	}
}

// interrupted is a custodian at which an operator disables each version just before the agent changes it.
type interrupted struct{ custodian.Custodian }

func (c interrupted) DisableMarked(ctx context.Context, key, mark string) (api.Key, error) {
	if _, err := c.DisableKey(ctx, key); err != nil {
		return api.Key{}, err
	}
	return c.Custodian.DisableMarked(ctx, key, mark)
}

func (c interrupted) EnableMarked(ctx context.Context, key, mark string) (api.Key, error) {
	if _, err := c.DisableKey(ctx, key); err != nil {
		return api.Key{}, err
	}
	return c.Custodian.EnableMarked(ctx, key, mark)
}

func TestAnOperatorWinsDuringAChangeOfTheMinimum(t *testing.T) {
	t.Parallel()
	s := serve(t)
	backend := custodian.Recorded(custodian.FromClient(s.cluster.Client()), func(custodian.Use) {})
	late := s.another(interrupted{backend})
	for key, by := range map[string][2]*served{"raising": {late, s}, "lowering": {s, late}} {
		by[0].play(key, "2")
		by[1].must("PUT db/keys/"+key+"/config", object("min_decryption_version", 1))
		if got := s.states("db/" + key); got != "disabled, enabled, enabled" {
			t.Errorf("during %s: %s", key, got)
		}
	}
}

// Both minimums hold at once at another agent, even if that has just used the version.
func TestMinimumOfEncryption(t *testing.T) {
	t.Parallel()
	s := serve(t)
	other := s.another(custodian.FromClient(s.cluster.Client()))
	for use, kind := range map[string]string{"encrypt": "aes256-gcm96", "sign": "ed25519"} {
		what, body := "PUT db/"+use+"/"+use, object("plaintext", "", "input", "", "key_version", 1)
		s.must("PUT db/keys/"+use, object("type", kind))
		s.must("PUT db/keys/"+use+"/rotate", "")
		other.must(what, body)
		s.must("PUT db/keys/"+use+"/config", object("min_encryption_version", 2))
		other.refuses(what, body, 400, "min_encryption_version")
		s.must("PUT db/keys/"+use+"/config", object("min_encryption_version", 0))
		other.must(what, body)
		s.must("PUT db/keys/"+use+"/config", object("min_decryption_version", 2))
		other.refuses(what, body, 400, "abled")
	}
	blind := s.another(custodian.FromClient(s.limited(fsm.Encrypt)))
	status, said := blind.ask("PUT db/encrypt/encrypt", object("plaintext", "", "key_version", 2))
	if status != 200 || !strings.Contains(fmt.Sprint(said["warnings"]), "not checked against min_encryption_version") {
		t.Errorf("without the right to list: %d %v", status, said)
	}
}

func TestTrimWaits(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.must("PUT db/keys/app", "")
	for range 3 {
		s.must("PUT db/keys/app/rotate", "")
	}
	s.must("PUT db/keys/app/config", object("min_decryption_version", 3, "min_encryption_version", 4))
	s.refuses("PUT db/keys/app/trim", object("min_available_version", 4), 400, "raise min_decryption_version")
	s.must("PUT db/keys/app/trim", object("min_available_version", 2))
	if got := s.states("db/app"); got != "pending deletion, disabled, enabled, enabled" {
		t.Errorf("after trim: %s", got)
	}
	s.refuses("PUT db/keys/app/config", object("min_decryption_version", 1), 400, "min_available_version")
	s.must("PUT db/keys/app/config", object("min_decryption_version", 2))
}

// overtaken is a custodian at which another client makes each key first.
type overtaken struct{ custodian.Custodian }

func (o overtaken) CreateKey(ctx context.Context, spec api.KeyCreateRequest) (api.Key, error) {
	if _, err := o.Custodian.CreateKey(ctx, api.KeyCreateRequest{Name: spec.Name, Type: "aes-256"}); err != nil {
		return api.Key{}, err
	}
	return o.Custodian.CreateKey(ctx, spec)
}

// Replicas of a program all make their key when they start.
func TestKeyIsMadeByAnotherMeanwhile(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s = s.another(overtaken{custodian.FromClient(s.cluster.Client())})
	if key := s.must("PUT db/keys/app", ""); key["latest_version"] != 1.0 {
		t.Errorf("key: %v", key)
	}
	s.refuses("PUT db/keys/ec", object("type", "ed25519"), 400, "different type aes256-gcm96")
}
