package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// A released cluster under dual control goes on with its imported keys, certificates, HMAC and ML-DSA keys,
// schedules, and the agent's tokens. The parts run one after the other.
func TestReleasedDualControlGoesOn(t *testing.T) {
	testtier.Programs(t, "ip", "bash", "curl", "openssl")
	t.Parallel()
	eachGoverned(t, "governed", func(t *testing.T, g *governed) {
		g.p.AwaitReady()
		t.Run("a join token needs both operators", func(t *testing.T) {
			g.runApprovedBy(t, "bob", g.p.TryRoute, "token", "--name", "today", "--wait")
		})
		t.Run("every key does what it did", g.keysWork)
		t.Run("a schedule that is due rotates its key", g.rotates)
		t.Run("the CA continues its CRL when the approver agrees", g.continuesCRL)
		t.Run("command lines print the same fields", func(t *testing.T) {
			enableNewestVersion(g.p) // which can approve a deletion
			g.answers(t, g.p, func(args ...string) { g.approvedBy(t, "bob", args...) })
		})
		t.Run("tokens and mounts are as they were", g.tokens)
	})
}

// This build finishes a rekey that a release has left with any step due.
func TestReleasedRekeyIsFinished(t *testing.T) {
	testtier.Programs(t, "ip")
	t.Parallel()
	for _, due := range []string{api.RekeyDeal, api.RekeyRewrap, api.RekeyRefill, api.RekeyDrop, api.RekeyRetire, api.RekeyDone} {
		t.Run(due, func(t *testing.T) {
			if due != api.RekeyDeal { // after which all other steps are due in turn
				testtier.Slowest(t)
			}
			t.Parallel()
			eachGoverned(t, "rekey-"+due, func(t *testing.T, g *governed) { g.finishRekey(t, due) })
		})
	}
}

// governed is a cluster of governed.tar.gz or rekey-STEP.tar.gz, whose ceremonies need the operator bob too.
type governed struct {
	*existingKeys
	p *proctest.Cluster
}

// eachGoverned starts the cluster of an archive, for each release that has these archives.
func eachGoverned(t *testing.T, archive string, test func(*testing.T, *governed)) {
	eachRelease(t, func(t *testing.T, r release) {
		if !r.hasSample("governed.tar.gz") || !proctest.InOwnNetwork(t) {
			return
		}
		dir := r.unpack(archive + ".tar.gz")
		g := &governed{newExistingKeys(release{t, dir}, dir), r.start(filepath.Join(dir, "D"))}
		for _, n := range g.p.Nodes {
			n.AwaitHealth(func(h api.Health) bool { return h.Quorum })
		}
		awaitVersion(g.p, fsm.MinLiveVersion)
		g.p.Nodectl(nil, "cluster", "backup", "inspect", g.path(archive+".backup"))
		test(t, g)
		for _, n := range g.p.Nodes {
			n.Stop()
		}
	})
}

// approvedBy runs a command line while a person approves what waits for them. It fails if nothing did.
func (g *governed) approvedBy(t *testing.T, person string, args ...string) {
	t.Helper()
	g.runApprovedBy(t, person, g.p.Try, args...)
}

// runApprovedBy is approvedBy for a command line that try runs.
func (g *governed) runApprovedBy(t *testing.T, person string, try func(*proctest.Node, ...string) (int, string, string), args ...string) {
	t.Helper()
	ended, approved, key := make(chan error, 1), 0, g.path(person+".pem")
	go func() {
		defer close(ended)
		if code, _, said := try(nil, args...); code != 0 {
			ended <- errors.New(said)
		}
	}()
	var failure error
	g.p.Eventually("nodectl "+strings.Join(args, " ")+" has ended", func(context.Context) error {
		var waiting api.Ceremonies
		if err := json.Unmarshal([]byte(g.p.Nodectl(nil, "--key", key, "ceremony", "list", "--mine", "-o", "json")), &waiting); err != nil {
			return err
		}
		for _, c := range waiting.Ceremonies {
			g.p.Nodectl(nil, "--key", key, "approve", c.ID, "--yes")
			approved++
		}
		select {
		case failure = <-ended:
			return nil
		default:
			return errors.New("it still runs")
		}
	})
	if failure != nil || approved == 0 {
		t.Fatalf("nodectl %s, with %d approvals by %s: %v", strings.Join(args, " "), approved, person, failure)
	}
}

func (g *governed) key(t *testing.T, name string) (key api.Key) {
	t.Helper()
	if _, err := g.p.Client().Do(t.Context(), api.KeyShow, api.KeyQuery{Key: name}, &key); err != nil {
		t.Fatal(err)
	}
	return key
}

// keysWork also checks what existingKeys leaves out, because the first release lacks it.
func (g *governed) keysWork(t *testing.T) {
	g.worksIn(t, g.p)
	for _, was := range g.keys {
		if was.Versions[0].State == api.VersionPending {
			continue // it may have been destroyed since
		}
		is := g.key(t, was.Name)
		same := is.RotateEverySeconds == was.RotateEverySeconds && slices.Equal(is.Clients, was.Clients) && (is.Rule == nil) == (was.Rule == nil)
		for i, v := range was.Versions {
			now := is.Versions[i]
			same = same && now.Imported == v.Imported && now.Mark == v.Mark && reflect.DeepEqual(now.Certificate, v.Certificate)
		}
		if !same {
			t.Errorf("%s is %+v, and was %+v", was.Name, is, was)
		}
	}
	g.p.Nodectl(nil, "--key", g.path("app.pem"), "key", "sign", "released/named", "--in", g.path("message"))
}

func (g *governed) rotates(t *testing.T) {
	g.p.Eventually("the newest version is less than an hour old", func(context.Context) error {
		if at := g.key(t, "released/hourly").RotateAt; at == nil || at.Before(time.Now()) {
			return fmt.Errorf("the rotation is due at %v", at)
		}
		return nil
	})
}

func (g *governed) continuesCRL(t *testing.T) {
	g.approvedBy(t, "dana", "key", "certificate", "sign", "released/root@1", "--crl", "--from", g.path("root.crl"), "--revoke", g.path("web.crt"),
		"--valid-for", "1d", "--out", g.path("next.crl"), "--wait")
	mustRun(t, `cd "$1"
openssl crl -in next.crl -noout -text | grep 0BADC0DE
{ openssl verify -CAfile root.crt -CRLfile next.crl -crl_check web.crt 2>&1 || true; } | grep 'certificate revoked'`, g.dir)
}

// oldTokens runs under the agent, in the sample's directory agent.
const oldTokens = `
answers() { [ "$(curl --silent --show-error --output body --write-out '%{http_code}' \
	--header 'X-Vault-Request: true' --header "X-Vault-Token: $(cat token.$2)" "$VAULT_ADDR/v1/$3" "${@:4}")" = $1 ] || { cat body; false; }; }
key=released/keys/aes-256
for token in parent child counted counted; do answers 200 $token $key; done
for token in counted no-keys revoked expired; do answers 403 $token $key; done
answers 200 parent auth/token/lookup-self
grep '"team": *"red"' body

answers 404 parent released/unmounted/keys/first
answers 404 parent released/again/keys/first
answers 400 parent released/again/decrypt/second --data @decrypt.json
answers 200 parent released/again/keys/second/config --data '{"min_decryption_version": 1}'
answers 200 parent released/again/decrypt/second --data @decrypt.json
grep -F "\"$(base64 < ../plain)\"" body

answers 204 parent auth/token/revoke-self --data '{}'
answers 403 child $key
`

func (g *governed) tokens(t *testing.T) {
	if err := os.WriteFile(g.path("agent/check"), []byte(oldTokens), 0o600); err != nil {
		t.Fatal(err)
	}
	newPrograms(t, g.p).run(t, "cd "+g.path("agent")+`
		nodectl agent --dir "$HOME" --state "$PWD/state" --prefix released/ --listen 127.0.0.1:0 -- bash -eux check`, func(string) {})
}

// changeWithBob runs nodectl cluster change, and approves its plan as bob.
func (g *governed) changeWithBob(t *testing.T, args ...string) {
	t.Helper()
	file, ended := filepath.Join(t.TempDir(), "plan"), make(chan string, 1)
	go func() {
		defer close(ended)
		args := append([]string{"cluster", "change", "--yes", "--dir", g.path(""), "--plan-out", file}, args...)
		if code, _, said := g.p.Try(nil, args...); code != 0 {
			ended <- said
		}
	}()
	g.p.Eventually("the plan is written", func(context.Context) error {
		if len(ended) > 0 {
			t.Fatal(<-ended)
		}
		_, err := os.Stat(file)
		return err
	})
	g.p.Nodectl(nil, "--key", g.path("bob.pem"), "approve", file, "--yes", "--dir", t.TempDir())
	if said := <-ended; said != "" {
		t.Fatal(said)
	}
}

func (g *governed) finishRekey(t *testing.T, due string) {
	var was struct {
		DKEK api.DKEK `json:"dkek status"`
	}
	g.json("answers.json", &was)
	g.p.Eventually("the ceremonies that were open have ended with the restart", func(context.Context) error {
		var open api.Ceremonies
		if err := json.Unmarshal([]byte(g.p.Nodectl(nil, "ceremony", "list", "-o", "json")), &open); err != nil || len(open.Ceremonies) > 0 {
			return fmt.Errorf("%d are open: %v", len(open.Ceremonies), err)
		}
		return nil
	})
	former := was.DKEK.Rekey.FormerKCV
	if due != api.RekeyDeal && due != api.RekeyDone { // as the hint of the retirement advises
		if err := os.Link(g.path("before.backup"), g.path("before-rekey-"+former+".backup")); err != nil {
			t.Fatal(err)
		}
	}
	switch due {
	case api.RekeyDeal, api.RekeyRewrap, api.RekeyRefill:
		g.changeWithBob(t, append(newEscrowFlags(t), "--rekey")...)
	case api.RekeyDrop: // the third device is blank
		g.approvedBy(t, "bob", "device", "replace", "--node", "node-3", "--reason", "rekey", "--wait")
		awaitShown(g.p, "step 5 of 5", "dkek", "status")
	}
	g.p.AwaitReady()
	if due != api.RekeyDone {
		g.changeWithBob(t, "--retire")
	}
	if now := dkekStatus(g.p); now.Rekey.Step != api.RekeyDone || now.Rekey.FormerKCV != former || now.KCV == former {
		t.Fatalf("the DKEK is %s, and was %s: %+v", now.KCV, former, now.Rekey)
	}

	// A blank device gets the keys only from the new shares and the new wrapped keys.
	last := g.p.Nodes[2]
	g.p.Nodectl(last, "device", "wipe", "--node", last.Name, "--yes")
	g.approvedBy(t, "bob", "device", "replace", "--node", last.Name, "--reason", "wiped", "--wait")
	g.p.AwaitReady()
	g.p.AwaitAgreement()
	g.keysWork(t)
	for _, key := range g.keys {
		if key.Versions[0].State == api.VersionEnabled && g.key(t, key.Name).Versions[0].Older != (key.Name != "released/newer") {
			t.Errorf("%s is wrongly shown as older or newer than the DKEK", key.Name)
		}
	}
	g.p.CreateKey("today")
}
