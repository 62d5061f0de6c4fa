package e2e

import (
	"bytes"
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/envelope"
)

// The folders of a cluster of a released version work with this version, with everything in
// them: keys, rights, shares, backups. The leader raises the command version by itself. The parts run one after the
// other.
func TestReleasedClusterGoesOn(t *testing.T) {
	testtier.Programs(t, "ip")
	t.Parallel()
	eachRelease(t, func(t *testing.T, r release) {
		t.Parallel()
		if !proctest.InOwnNetwork(t) {
			return
		}
		dir := r.unpack("cluster.tar.gz")
		p := r.start(filepath.Join(dir, "D"))
		p.AwaitReady()
		awaitVersion(p, fsm.MinLiveVersion)
		e := newExistingKeys(r, dir)
		t.Run("command lines print the same fields", func(t *testing.T) {
			r.answers(t, p, func(args ...string) { p.Nodectl(nil, args...) })
		})
		t.Run("every key does what it did", func(t *testing.T) { e.worksIn(t, p) })
		t.Run("values open under their data keys", func(t *testing.T) { r.valuesOpen(t, p) })
		t.Run("a client has its rights and no more", func(t *testing.T) { e.clientMay(t, p) })
		t.Run("a blank device is filled from the shares", func(t *testing.T) {
			p.ReplaceDevice(p.Nodes[2])
			p.AwaitAgreement()
			e.worksIn(t, p)
		})
		t.Run("people's shares bring the DKEK in", func(t *testing.T) { e.fromEscrow(t, p) })
		t.Run("cluster upgrade enables the newest version", func(t *testing.T) {
			enableNewestVersion(p)
			e.worksIn(t, p)
		})
		t.Run("the backup is restored where no log is left", func(t *testing.T) { e.restored(t, p) })
		t.Run("the DKEK is replaced", func(t *testing.T) {
			rekeyAndRetire(p)
			p.ReplaceDevice(p.Nodes[2])
			e.worksIn(t, p)
			r.valuesOpen(t, p)
		})
		for _, n := range p.Nodes {
			n.Stop()
		}
		t.Run("share files and the backup fill an empty cluster", func(t *testing.T) { e.moved(t) })
	})
}

// answers runs the commands of the release again. All fields that scripts may read must still
// be there, with the same types. change runs a command that may need approvals.
func (r release) answers(t *testing.T, p *proctest.Cluster, change func(args ...string)) {
	// The release's pending deletion has ended after a week. This one has the same fields.
	p.CreateKey("pending-today")
	change("key", "delete", "pending-today", "--yes")
	var old map[string]json.RawMessage
	r.json("answers.json", &old)
	for line, before := range old {
		var was, is any
		now := p.Nodectl(nil, append(strings.Fields(line), "-o", "json")...)
		if err := json.Unmarshal(before, &was); err != nil {
			t.Fatal(err)
		}
		if err := json.Unmarshal([]byte(now), &is); err != nil {
			t.Errorf("nodectl %s: %v\n%s", line, err, now)
			continue
		}
		// The release counted a download to the nodes' own machine, so the optional time must now be absent.
		if offsite := offsiteOf(was); offsite["at"] != nil {
			delete(offsite, "at")
			if at := offsiteOf(is)["at"]; at != nil {
				t.Errorf("nodectl %s counts the release's backup of %v as off-site", line, at)
			}
		}
		if lost := lacks(was, is, ""); lost != "" {
			t.Errorf("nodectl %s -o json prints no%s, or of another type:\n%s", line, lost, now)
		}
	}
}

// offsiteOf returns the field offsite of a decoded status, or nil for any other result.
func offsiteOf(result any) map[string]any {
	status, _ := result.(map[string]any)
	offsite, _ := status["offsite"].(map[string]any)
	return offsite
}

// lacks names the first field that is missing from an answer, or has another type. A list has
// the fields of all its elements, since elements leave out empty fields.
func lacks(was, is any, at string) string {
	if fmt.Sprintf("%T", was) != fmt.Sprintf("%T", is) {
		return " " + at
	}
	switch was := was.(type) {
	case map[string]any:
		for name, value := range was {
			now, there := is.(map[string]any)[name]
			if !there {
				return " " + at + "." + name
			}
			if lost := lacks(value, now, at+"."+name); lost != "" {
				return lost
			}
		}
	case []any:
		if len(was) > 0 && len(is.([]any)) == 0 {
			return " " + at + "[]"
		}
		if len(was) > 0 {
			return lacks(merged(was), merged(is.([]any)), at+"[]")
		}
	}
	return ""
}

// merged returns one element with the fields of all.
func merged(list []any) any {
	one, ok := list[0].(map[string]any)
	if !ok {
		return list[0]
	}
	one = maps.Clone(one)
	for _, other := range list[1:] {
		for name, value := range other.(map[string]any) {
			switch before := one[name].(type) {
			case nil:
				one[name] = value
			case []any:
				one[name] = append(slices.Clone(before), value.([]any)...)
			case map[string]any:
				one[name] = merged([]any{before, value})
			}
		}
	}
	return one
}

func TestLostFieldsAreFound(t *testing.T) {
	const old = `{"list": [{"a": 1}, {"b": "x", "in": {"c": true}, "more": [{"d": 1}]}], "none": []}`
	for now, want := range map[string]string{
		old: "",
		`{"list": [{"a": 2, "b": "", "new": 1, "in": {"c": false}, "more": [{"d": 0}]}], "none": [1]}`:    "",
		`{"list": [{"a": 1}, {"b": "x", "in": {"c": true}, "more": [{"d": 1}]}]}`:                         " .none",
		`{"list": [{"a": 1}, {"b": 3, "in": {"c": true}, "more": [{"d": 1}]}], "none": []}`:               " .list[].b",
		`{"list": [{"a": 1}, {"b": "x", "in": {"e": true}, "more": [{"d": 1}]}], "none": []}`:             " .list[].in.c",
		`{"list": [{"a": 1, "more": []}, {"b": "x", "in": {"c": true}, "more": [{"e": 1}]}], "none": []}`: " .list[].more[].d",
		`{"list": [], "none": []}`: " .list[]",
	} {
		var was, is any
		if err := errors.Join(json.Unmarshal([]byte(old), &was), json.Unmarshal([]byte(now), &is)); err != nil {
			t.Fatal(err)
		}
		if got := lacks(was, is, ""); got != want {
			t.Errorf("%s: %q, want %q", now, got, want)
		}
	}
}

// existingKeys is what the owner of an old cluster has of its keys.
type existingKeys struct {
	release
	dir  string // folder with the files outside the nodes
	keys []api.Key
	macs map[string][]byte // of AES keys, by NAME@VERSION
}

func newExistingKeys(r release, dir string) *existingKeys {
	r.t.Helper()
	var answers struct {
		List api.Keys `json:"key list"`
	}
	r.json("answers.json", &answers)
	if len(answers.List.Keys) == 0 {
		r.t.Fatal("no key is listed")
	}
	return &existingKeys{r, dir, answers.List.Keys, map[string][]byte{}}
}

func (e *existingKeys) path(name string) string { return filepath.Join(e.dir, name) }

// worksIn uses every version of every key in a cluster, and the files that were made with them.
func (e *existingKeys) worksIn(t *testing.T, p *proctest.Cluster) {
	t.Helper()
	c := p.Client(p.Nodes[len(p.Nodes)-1])
	for _, key := range e.keys {
		var now api.Key
		if _, err := c.Do(t.Context(), api.KeyShow, api.KeyQuery{Key: key.Name}, &now); err != nil {
			if key.Versions[0].State != api.VersionPending { // a new cluster does not get pending keys
				t.Errorf("%s: %v", key.Name, err)
			}
			continue
		}
		if now.Type != key.Type || fmt.Sprint(now.Usage, now.Labels, now.Copies) != fmt.Sprint(key.Usage, key.Labels, key.Copies) ||
			len(now.Versions) < len(key.Versions) || len(now.Versions) > len(key.Versions) && key.RotateEverySeconds == 0 {
			t.Errorf("%s is %+v, and was %+v", key.Name, now, key)
			continue
		}
		for i, v := range key.Versions {
			ref := fmt.Sprintf("%s@%d", key.Name, v.Number)
			if !bytes.Equal(now.Versions[i].Public, v.Public) {
				t.Errorf("%s has another public key", ref)
			}
			if key.Rule != nil || key.Clients != nil {
				continue // an operator alone cannot use it
			}
			err := e.use(t.Context(), p, key.Type, ref, v.Public)
			if works := err == nil; works != (v.State == api.VersionEnabled) {
				t.Errorf("%s was %s: %v", ref, v.State, err)
			}
			if state := now.Versions[i].State; state != v.State && v.State != api.VersionPending { // it may have been destroyed since
				t.Errorf("%s is %s, and was %s", ref, state, v.State)
			}
		}
	}
	e.oldFiles(t, p)
}

// use makes a version sign, or compute the same MAC as the first time.
func (e *existingKeys) use(ctx context.Context, p *proctest.Cluster, kind, ref string, public []byte) error {
	c := p.Client(p.Nodes[len(p.Nodes)-1])
	if public == nil {
		mac, err := c.MAC(ctx, ref, proctest.MACMessage)
		if first := e.macs[ref]; err == nil && first != nil && !bytes.Equal(mac, first) {
			return proctest.ErrWrongAnswer
		}
		e.macs[ref] = mac
		return err
	}
	if strings.HasPrefix(kind, "mldsa-") { // it signs a message, not a digest
		signature := filepath.Join(p.T.TempDir(), "signature")
		p.Nodectl(nil, "key", "sign", ref, "--in", e.path("message"), "--out", signature)
		p.Nodectl(nil, "key", "verify", ref, "--in", e.path("message"), "--sig", signature)
		return nil
	}
	digest := sha256.Sum256([]byte(ref))
	request := api.SignRequest{Key: ref, Inputs: [][]byte{digest[:]}, Hash: api.SHA256}
	if kind == "ed25519" {
		request.Hash = ""
	}
	var answer api.SignResponse
	if _, err := c.Do(ctx, api.KeySign, request, &answer); err != nil {
		return err
	}
	parsed, err := x509.ParsePKIXPublicKey(public)
	if err == nil && !proctest.Verifies(parsed, digest[:], answer.Signatures[0]) {
		err = proctest.ErrWrongAnswer
	}
	return err
}

// oldFiles verifies the old signatures, decrypts the old ciphertexts, and computes the old MACs
// again. A file's name ends with the name of its key. The key's first version made the file,
// except that ciphertexts are of the newest version.
func (e *existingKeys) oldFiles(t *testing.T, p *proctest.Cluster) {
	t.Helper()
	done := map[string]int{}
	files, err := filepath.Glob(e.path("*.*"))
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range files {
		what, kind, _ := strings.Cut(filepath.Base(file), ".")
		kind = strings.TrimSuffix(kind, ".pem")
		key := "released/" + kind + "@1"
		content, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		out := filepath.Join(t.TempDir(), "out")
		switch what {
		case "public":
			if now := p.Nodectl(nil, "key", "public", key); now != string(content) {
				t.Errorf("the public key of %s is another one:\n%s", key, now)
			}
		case "chain":
			if now := p.Nodectl(nil, "key", "certificate", "show", key); now != string(content) {
				t.Errorf("%s has other certificates:\n%s", key, now)
			}
		case "sig":
			p.Nodectl(nil, "key", "verify", key, "--in", e.path("message"), "--sig", file)
		case "cipher":
			p.Nodectl(nil, "key", "decrypt", "released/"+kind, "--in", file, "--out", out)
			e.same(t, file, out, e.path("plain"))
		case "mac":
			p.Nodectl(nil, "key", "mac", key, "--in", e.path("message"), "--out", out)
			e.same(t, file, out, file)
		default:
			continue
		}
		done[what]++
	}
	if done["public"] < 7 || done["sig"] < 7 || done["cipher"] < 2 || done["mac"] < 1 {
		t.Errorf("too few old files: %v", done)
	}
}

func (e *existingKeys) same(t *testing.T, of, got, want string) {
	t.Helper()
	now, err := os.ReadFile(got)
	if err != nil {
		t.Fatal(err)
	}
	if before, err := os.ReadFile(want); err != nil || !bytes.Equal(now, before) {
		t.Errorf("%s gives %x, %v", filepath.Base(of), now, err)
	}
}

// clientMay uses the rights of the client app: create, sign, decrypt and list below released/.
func (e *existingKeys) clientMay(t *testing.T, p *proctest.Cluster) {
	p.Nodectl(nil, "key", "create", "other", "--type", "ecdsa-p256")
	as := func(args ...string) (int, string, string) {
		return p.Try(nil, append([]string{"--key", e.path("app.pem")}, args...)...)
	}
	out := filepath.Join(t.TempDir(), "out")
	for _, line := range [][]string{
		{"key", "sign", "released/ecdsa-p256", "--in", e.path("message"), "--out", out},
		{"key", "decrypt", "released/aes-256", "--in", e.path("cipher.aes-256")},
		{"key", "create", "released/by-app", "--type", "ecdsa-p256"},
		{"key", "list", "--prefix", "released/"},
	} {
		if code, _, said := as(line...); code != 0 {
			t.Errorf("app may not: nodectl %s: %s", strings.Join(line, " "), said)
		}
	}
	for _, line := range [][]string{
		{"key", "sign", "other", "--in", e.path("message")},
		{"key", "create", "other/by-app", "--type", "ecdsa-p256"},
		{"key", "rotate", "released/ecdsa-p256"},
		{"key", "mac", "released/aes-128", "--in", e.path("message")},
		{"key", "delete", "released/ecdsa-p256", "--yes"},
		{"client", "list"},
		{"cluster", "backup", "--out", out + ".backup"},
	} {
		if code, printed, said := as(line...); code != 1 || !strings.Contains(said, "may not") {
			t.Errorf("app: nodectl %s: exit %d: %s%s", strings.Join(line, " "), code, printed, said)
		}
	}
}

// storedKey is a program's table of data keys with one row.
type storedKey []byte

func (k storedKey) Put(context.Context, [16]byte, []byte) error   { return nil }
func (k storedKey) Get(context.Context, [16]byte) ([]byte, error) { return k, nil }

// valuesOpen opens values that a program has sealed under data keys of the cluster.
func (r release) valuesOpen(t *testing.T, p *proctest.Cluster) {
	var stored []struct {
		Key                    string
		Wrapped, Value, Stream []byte
	}
	r.json("files/envelope.json", &stored)
	for _, s := range stored {
		sealer, err := envelope.New(envelope.Config{Custodian: p.Client(), Key: s.Key, Store: storedKey(s.Wrapped)})
		if err != nil {
			t.Fatal(err)
		}
		defer sealer.Close()
		if value, err := sealer.Open(t.Context(), s.Value, []byte("its place")); err != nil || string(value) != "a value" {
			t.Errorf("%s: %q, %v", s.Key, value, err)
		}
		stream, err := sealer.NewReader(t.Context(), bytes.NewReader(s.Stream), []byte("its place"))
		if err != nil {
			t.Fatal(err)
		}
		if content, err := io.ReadAll(stream); err != nil || string(content) != "a stream" {
			t.Errorf("%s: %q, %v", s.Key, content, err)
		}
	}
	if len(stored) == 0 {
		t.Error("no value was stored")
	}
}

func (e *existingKeys) kcv() string { return e.keys[0].Versions[0].KCV }

// fromEscrow reshares from the shares of two people.
func (e *existingKeys) fromEscrow(t *testing.T, p *proctest.Cluster) {
	first := p.Nodes[0]
	p.Route(nil, "reshare", "--at", first.Name+"=2", "--reason", "from the vault")
	p.Nodectl(first, "--timeout", proctest.SettleTime.String(), "dkek", "enter", "--with", "alice,carol",
		e.path("escrow/alice.escrow"), "--identity", e.path("alice.key"),
		e.path("escrow/carol.escrow"), "--identity", e.path("carol.key"))
	if now := dkekStatus(p); now.KCV != e.kcv() || now.Epoch < 2 || !now.Proven {
		t.Errorf("the DKEK is %+v, and was %s", now, e.kcv())
	}
}

func (e *existingKeys) restored(t *testing.T, p *proctest.Cluster) {
	restoreAll(p, e.path("custodians.backup"))
	e.worksIn(t, p)
}

// restoreAll deletes the logs of all nodes, and restores the cluster with a backup as the base. The nodes' own backups
// may be newer, and are then merged into it.
func restoreAll(p *proctest.Cluster, backup string) {
	for _, n := range p.Nodes {
		n.Stop()
		n.LoseLog()
	}
	p.StartSurvivors(p.Nodes...)
	p.Restore("--base", backup, "--accept-loss")
	p.AwaitReady()
	awaitVersion(p, fsm.CommandVersion)
}

// moved makes a new cluster with the old DKEK from its share files, and imports the keys of the
// backup.
func (e *existingKeys) moved(t *testing.T) {
	p := proctest.StartNodes(t, 1)
	n := p.Nodes[0]
	p.Init(n)
	p.Route(nil, "import", "--at", n.Name+"=2", "--kcv", e.kcv(), "--reason", "the old cluster is gone")
	p.Nodectl(n, "dkek", "enter", e.path("share-1.pbe"), e.path("share-2.pbe"), "--password-source", "file:"+e.path("pw"))
	p.AwaitReady()
	p.Nodectl(nil, "key", "import-backup", e.path("custodians.backup"))
	e.worksIn(t, p)
}
