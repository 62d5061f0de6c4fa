package proctest

import (
	"bytes"
	"crypto/ed25519"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// Reconfigure replaces a text in the node's configuration.
func (n *Node) Reconfigure(old, new string) {
	n.T.Helper()
	content, err := os.ReadFile(n.Config())
	if err == nil && bytes.Count(content, []byte(old)) != 1 {
		err = fmt.Errorf("%q is not once in\n%s", old, content)
	}
	if err == nil {
		err = os.WriteFile(n.Config(), bytes.Replace(content, []byte(old), []byte(new), 1), 0o600)
	}
	if err != nil {
		n.T.Fatal(err)
	}
}

// File returns a path in the node's data folder.
func (n *Node) File(name string) string { return filepath.Join(n.Dir, "data", name) }

// HasFile reports whether a file is in the node's data folder.
func (n *Node) HasFile(name string) bool {
	_, err := os.Stat(n.File(name))
	return err == nil
}

// Content returns the content of a file in the data folder, or nil if there is none.
func (n *Node) Content(name string) []byte {
	n.T.Helper()
	content, err := os.ReadFile(n.File(name))
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		n.T.Fatal(err)
	}
	return content
}

// Shares returns the names of the node's share files, such as "1-1".
func (n *Node) Shares() []string {
	var names []string
	paths, _ := filepath.Glob(n.File("shares/*"))
	for _, path := range paths {
		names = append(names, filepath.Base(path))
	}
	return names
}

// FullLog returns the whole log of the node.
func (n *Node) FullLog() []byte {
	n.T.Helper()
	said, err := os.ReadFile(n.LogFile())
	if err != nil {
		n.T.Fatal(err)
	}
	return said
}

// NodeKey opens the key in a node's data folder, as anybody can who has the folder and the seal
// secret.
func (n *Node) NodeKey() (id dkek.NodeID, key ed25519.PrivateKey) {
	n.T.Helper()
	var record struct {
		Node   string `json:"node"`
		Sealed []byte `json:"sealed_key"`
	}
	content, err := os.ReadFile(filepath.Join(n.Dir, "data", "identity"))
	if err == nil {
		err = json.Unmarshal(content, &record)
	}
	if err == nil {
		_, err = hex.Decode(id[:], []byte(record.Node))
	}
	seal, sealErr := os.ReadFile(n.Seal)
	if err := errors.Join(err, sealErr); err != nil {
		n.T.Fatal(err)
	}
	opened := secret.Take(seal)
	defer opened.Wipe()
	box, err := secret.NewBox(opened, "node key")
	if err != nil {
		n.T.Fatal(err)
	}
	seed, err := box.Open(record.Sealed, id[:])
	if err != nil {
		n.T.Fatal(err)
	}
	return id, ed25519.NewKeyFromSeed(seed)
}

// Objects opens a stopped node's device and lists its objects.
func (n *Node) Objects() []hsm.Object {
	n.T.Helper()
	return QueryDevice(n, func(device hsm.Device) ([]hsm.Object, error) { return device.List(n.T.Context()) })
}

// QueryDevice opens a stopped node's device, logs in, and calls ask with it.
func QueryDevice[T any](n *Node, ask func(hsm.Device) (T, error)) T {
	n.T.Helper()
	ctx := n.T.Context()
	token, err := drivers.Open(ctx, n.device())
	if err != nil {
		n.T.Fatal(err)
	}
	defer token.Close()
	pin, err := token.PIN(ctx)
	if err == nil {
		defer pin.Wipe()
		err = token.Login(ctx, pin)
	}
	answer, askErr := ask(token)
	if err := errors.Join(err, askErr); err != nil {
		n.T.Fatal(err)
	}
	return answer
}

// Problems returns the end of a node's log, without information and debug messages.
func Problems(said []byte) string {
	lines := slices.DeleteFunc(strings.SplitAfter(string(said), "\n"), func(line string) bool {
		return strings.Contains(line, " level=INFO ") || strings.Contains(line, " level=DEBUG ")
	})
	return strings.Join(lines[max(0, len(lines)-50):], "")
}
