package node_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A node that lacks its identity, or the file with the operators that it trusts, does not
// start: it would be another node, or trust nobody. The error names the file and what to
// do. The node changes nothing, and starts once the file is back.
func TestAMissingFileRefusesTheStart(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	c := nodetest.StartWith(t, 1, nodetest.Options{Dir: t.TempDir()})
	m := c.Members[0]
	id := m.ID()
	for _, name := range []string{"identity", "pins"} {
		m.Close()
		path := filepath.Join(m.Config.Dir, name)
		content, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		if err := os.Remove(path); err != nil {
			t.Fatal(err)
		}
		n, err := node.Open(t.Context(), m.Config)
		if err == nil {
			n.Close(t.Context())
			t.Fatalf("without %q the node started", name)
		}
		if !strings.Contains(err.Error(), `"`+name+`" is missing`) || !strings.Contains(err.Error(), ", or remove this node") {
			t.Errorf("without %q: %v", name, err)
		}
		if _, err := os.Stat(path); !os.IsNotExist(err) {
			t.Errorf("another %q was written: %v", name, err)
		}
		if err := os.WriteFile(path, content, 0o600); err != nil {
			t.Fatal(err)
		}
		m.Start()
		c.Leader()
	}
	if m.ID() != id {
		t.Error("it became another node")
	}
}

// What a node remembers about the members, and about those that let it in, matters only
// at a start. If these files are damaged, they are ignored.
func TestADamagedMemoryOfTheMembersIsLeftAside(t *testing.T) {
	t.Parallel()
	c := nodetest.StartWith(t, 1, nodetest.Options{Dir: t.TempDir()})
	m := c.Members[0]
	path := filepath.Join(m.Config.Dir, "members")
	c.Eventually("the members are stored", func() bool {
		_, err := os.Stat(path)
		return err == nil
	})
	m.Close()
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for name, damaged := range map[string][]byte{"members": content[:len(content)/2], "sponsors": []byte("[{")} {
		if err := os.WriteFile(filepath.Join(m.Config.Dir, name), damaged, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	m.Start()
}

// If a node's data folder is not mounted, the node has an empty one, and would be a new
// node with an old device. It reports that before anybody lets it join.
func TestAnEmptyFolderBesideAUsedDeviceIsTold(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	f := clustertest.Start(t, 1, nodetest.Options{})
	m := f.Members[0]
	folder := m.Config.Memory
	for _, used := range []bool{false, true} { // an enrolment leaves a DKEK and no key
		if used {
			f.Create(m, "k", hsm.ECDSAP256)
		}
		m.Close()
		m.Config.Memory = &node.Memory{}
		m.Start()
		if missing := clustertest.StatusOnSocket(t.Context(), m.Node).Node.Missing; !strings.Contains(missing, "in no cluster") ||
			strings.Contains(missing, "may not be mounted") != used {
			t.Errorf("with a key in the device %v, it says %q", used, missing)
		}
		m.Close()
		m.Config.Memory = folder
		m.Start()
		f.Leader()
		f.AwaitDevice(m)
	}
}
