package main

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"syscall"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node"
	answers "github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/envelope"
)

// The database is restored from a backup that has no key of today: no data key, no key for names,
// and an older version of the custodians' key. What is put afterwards can be read at another
// process, after the custodians went on, and after a restart.
func TestARestoredDatabaseKeepsWhatIsPut(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	c := startSealed(t, "a", "b", "c")
	backup := c.must(c.nodes[0], "GET", "/backup", nil)
	c.mustNodectl(nil, "key", "rotate", custodianKey)
	c.must(c.nodes[0], "PUT", "/values/lost", []byte("by the restore"))
	c.must(c.leader(), "PUT", "/backup", backup)
	if status, said, err := c.ask(c.leader(), "GET", "/values/lost", nil); status != 404 {
		t.Errorf("the backup was not restored: %d %s %v", status, said, err)
	}
	there := map[string]string{}
	for i := range 5 {
		name := fmt.Sprintf("since-%d", i)
		there[name] = "value of " + name
		c.must(c.nodes[i%3], "PUT", "/values/"+name, []byte(there[name]))
	}
	check := func(when string, at *process) {
		t.Helper()
		for name, value := range there {
			if got := c.must(at, "GET", "/values/"+name, nil); string(got) != value {
				t.Errorf("%s: %s is %q", when, name, got)
			}
		}
	}
	at := c.leader()
	check("at once", at)

	c.mustNodectl(at, "cluster", "go-on", "--reason", "restored", "--plan", c.path("plan.json"))
	c.mustNodectl(nil, "operator", "sign", c.path("plan.json"), "--out", c.path("alice.sig"), "--yes")
	c.mustNodectl(at, "cluster", "go-on", "--plan", c.path("plan.json"), "--signature", c.path("alice.sig"), "--yes")
	c.mustNodectl(nil, "key", "create", "later", "--type", "aes-256") // changes are accepted again
	at.end(syscall.SIGKILL)                                           // it sealed all of them
	for _, p := range c.nodes {
		if p != at {
			check("at another process", p)
		}
	}
	c.start(at, "sealed")
	for _, p := range c.nodes {
		p.end(syscall.SIGTERM) // not SIGINT: in a background job of a shell, a process that has just started ignores that
	}
	for _, p := range c.nodes {
		c.start(p, "sealed")
	}
	check("after a restart", at)
}

// member is a process of the database in this one, without its custodian and API.
type member struct {
	*database
	name string
}

// startMembers starts a database whose data keys one key wraps.
func startMembers(t *testing.T, names ...string) (members []*member) {
	network := byte(networks.Add(1))
	peers := map[string]string{}
	for i, name := range names {
		peers[name] = fmt.Sprintf("127.%d.%d.%d", 1+os.Getpid()%250, network, i+1)
	}
	for _, name := range names {
		rows := newTable(node.NewReplica())
		log, err := openLog(config{dir: t.TempDir(), name: name, peers: peers}, rows)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(log.close)
		m := &member{&database{log: log, rows: rows, cluster: func() [16]byte { return [16]byte{1} }}, name}
		m.seal = m.newSealer(t)
		members = append(members, m)
	}
	return members
}

func (m *member) newSealer(t *testing.T) sealer {
	s, err := envelope.New(envelope.Config{Custodian: oneKey{}, Key: custodianKey, Store: dataKeys{m.log, m.rows}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Close)
	return s
}

// lead makes a member the leader.
func (m *member) lead(t *testing.T, all []*member) {
	t.Helper()
	eventually(t, m.name+" leads", func() error {
		for _, other := range all {
			if other != m && other.log.leader() == other.name {
				other.log.raft.LeadershipTransferToServer(raft.ServerID(m.name), m.log.transport.LocalAddr()).Error()
			}
		}
		return m.log.current()
	})
}

// oneKey is a custodian with a key that everybody knows.
type oneKey struct{}

func (oneKey) gcm() cipher.AEAD {
	block, err := aes.NewCipher(make([]byte, 32))
	if err != nil {
		panic(err)
	}
	gcm, err := cipher.NewGCMWithRandomNonce(block)
	if err != nil {
		panic(err)
	}
	return gcm
}

func (k oneKey) Encrypt(_ context.Context, _ string, plaintext, additional []byte) (answers.EncryptResponse, error) {
	return answers.EncryptResponse{Version: 1, Ciphertext: k.gcm().Seal(nil, nil, plaintext, additional)}, nil
}

func (k oneKey) Decrypt(_ context.Context, _ string, ciphertext, additional []byte) ([]byte, error) {
	return k.gcm().Open(nil, nil, ciphertext, additional)
}

// A former leader gets a snapshot without the data key that it made. When it leads again, it
// does not seal under that key alone.
func TestAFollowerWhoseDataKeyARestoreRemoved(t *testing.T) {
	t.Parallel()
	all := startMembers(t, "a", "b", "c")
	a, b := all[0], all[1]
	a.lead(t, all)
	var backup bytes.Buffer
	if err := a.backup(&backup); err != nil {
		t.Fatal(err)
	}
	if err := a.put(t.Context(), "before", nil); err != nil {
		t.Fatal(err)
	}
	b.lead(t, all)
	if err := b.restore(t.Context(), &backup); err != nil {
		t.Fatal(err)
	}
	a.lead(t, all)
	if err := a.put(t.Context(), "since", []byte("a value")); err != nil {
		t.Fatal(err)
	}
	b.lead(t, all)
	if got, err := b.get(t.Context(), "since"); string(got) != "a value" {
		t.Errorf("%q, %v", got, err)
	}
	if _, err := b.get(t.Context(), "before"); !errors.Is(err, errNoValue) {
		t.Errorf("the backup was not restored: %v", err)
	}
}

// A dump is read into the table row by row, so nobody tells the sealer.
func TestADumpWithoutTheDataKey(t *testing.T) {
	t.Parallel()
	all := startMembers(t, "a")
	a := all[0]
	a.lead(t, all)
	if err := a.put(t.Context(), "before", nil); err != nil {
		t.Fatal(err)
	}
	for row := range a.rows.all() { // the dump was made before the first value
		if err := a.log.append(rowEntry(deleteRow, row, nil)); err != nil {
			t.Fatal(err)
		}
	}
	if err := a.put(t.Context(), "since", []byte("a value")); err != nil {
		t.Fatal(err)
	}
	a.seal.Close() // as at the end of the process
	restarted := &database{log: a.log, rows: a.rows, seal: a.newSealer(t)}
	if got, err := restarted.get(t.Context(), "since"); string(got) != "a value" {
		t.Errorf("%q, %v", got, err)
	}
}

func TestWhatIsNoBackup(t *testing.T) {
	t.Parallel()
	a := startMembers(t, "a")[0]
	a.lead(t, nil)
	if err := a.put(t.Context(), "name", []byte("a value")); err != nil {
		t.Fatal(err)
	}
	var backup bytes.Buffer
	if err := a.backup(&backup); err != nil {
		t.Fatal(err)
	}
	for what, content := range map[string][]byte{
		"nothing": nil, "another file": []byte("a,b\n"), "one cut off": backup.Bytes()[:backup.Len()-1],
	} {
		if err := a.restore(t.Context(), bytes.NewReader(content)); err == nil {
			t.Errorf("%s was restored", what)
		}
	}
	if got, err := a.get(t.Context(), "name"); string(got) != "a value" {
		t.Errorf("%q, %v", got, err)
	}
	var meta raft.SnapshotMeta
	if err := json.NewDecoder(&backup).Decode(&meta); err != nil || meta.Size == 0 {
		t.Errorf("%+v, %v", meta, err)
	}
}

func TestABackupOfAnotherClusterIsRefused(t *testing.T) {
	t.Parallel()
	all := startMembers(t, "a")
	a := all[0]
	a.lead(t, all)
	var backup bytes.Buffer
	if err := a.backup(&backup); err != nil {
		t.Fatal(err)
	}
	a.cluster = func() [16]byte { return [16]byte{2} }
	if err := a.restore(t.Context(), &backup); statusOf(err) != 409 || a.rows.restores.Load() != 0 {
		t.Errorf("after a rebuild: %v", err)
	}
}
