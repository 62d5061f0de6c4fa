package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/envelope"
	"github.com/keycustodian/keycustodian/node/operator"
)

// recordedCommands are the command lines that must print the same fields in later versions.
var recordedCommands = []string{
	"key list", "key show released/ecdsa-p256", "cluster status", "cluster members",
	"cluster token list", "client list",
	"operator list", "operator policy", "dkek status", "device list", "device info --node node-1",
	"ceremony list --all",
	"audit --limit 20", "random 4", "version",
}

// segment is how many audit records one of a node's audit files holds.
const segment = 1000

// node makes what exists only next to a running cluster, and the folder of a node
// with a long history: its key was changed, it has a file of audit records, its
// cluster was restored from a backup, and a PIN was rejected.
func (m *generator) node() {
	c := m.startCopy("node")
	defer c.stop()

	answers := map[string]json.RawMessage{}
	for _, line := range recordedCommands {
		answers[line] = c.queryJSON(line)
	}
	m.writeJSON("answers.json", answers)
	for _, kind := range []string{"rsa-2048", "ecdsa-p256", "aes-256"} {
		c.nodectl("key", "export", "released/"+kind+"@1", "--out", c.at(kind+".key"), "--reason", "sample")
		m.saveFile(c, kind+".key")
	}
	check(os.WriteFile(c.at("token"), c.joinToken(), 0o600))
	m.saveFile(c, "token")
	check(os.WriteFile(c.at("locked.passphrase"), []byte("correct horse battery staple\n"), 0o600))
	c.nodectl("client", "new", "--out", c.at("locked.pem"), "--passphrase-file", c.at("locked.passphrase"))
	for _, name := range []string{"locked.passphrase", "locked.pem", "locked.pem.pub"} {
		m.saveFile(c, name)
	}
	c.envelopes()
	c.onNode(1, "cluster", "rotate-key")
	c.nodectl("cluster", "refresh")
	c.fillAuditLog(segment)
	c.nodectl("cluster", "backup", "--out", c.at("late.backup"))
	c.stop()
	c.restore(c.at("late.backup"))
	c = m.start(c.dir)
	defer c.stop()
	c.stop()
	c.rejectPIN()
	c.makeRelocatable()
	m.pack("node.tar.gz", c.dir, "D/node-1", "D/seal/1", "D/wrong-pin", "D/cluster.json", "D/operator.pem",
		"D/operator.pem.pub")
}

// joinToken registers a join token, and returns it as a line of text.
func (c *devCluster) joinToken() []byte {
	content, err := os.ReadFile(c.at("D/operator.pem"))
	check(err)
	key, err := client.ParseKey(content)
	check(err)
	op, err := operator.Dial(operator.Config{Path: c.at("D/cluster.json"), Signer: key})
	check(err)
	defer op.Close()
	token, _, err := op.CreateJoinToken(context.Background(), api.TokenCreateRequest{Name: "sample"}, "")
	check(err)
	return []byte(token + "\n")
}

// startCopy starts a copy of the cluster that is in the archive.
func (m *generator) startCopy(name string) *devCluster {
	return m.start(m.unpack("cluster.tar.gz", name).dir)
}

// unpack makes a copy of the cluster that is in an archive.
func (m *generator) unpack(archive, name string) *devCluster {
	c := &devCluster{generator: m, dir: filepath.Join(m.work, name)}
	check(os.Mkdir(c.dir, 0o700))
	m.run("tar", "-xzf", m.path(archive), "-C", c.dir)
	c.replaceInConfigs("@DIR@", c.at("D"))
	return c
}

// reseal makes the folder of a node that stopped while its seal secret was being
// changed. It also makes the records of a second node, whose device was wiped, and of
// a third, which was removed.
func (m *generator) reseal() {
	c := m.startCopy("reseal")
	defer c.stop()
	c.nodectl("device", "wipe", "--node", "node-3", "--yes")
	m.saveFile(c, "D/node-3/data/device-words")
	next := make([]byte, 32)
	rand.Read(next)
	check(os.WriteFile(c.at("D/seal/next"), next, 0o600))
	releases := c.at("D/node-1/data/releases")
	check(os.Rename(releases, c.at("releases")))
	check(os.Mkdir(releases, 0o700)) // this ends the change half way
	half := exec.Command(m.program, "--addr", "unix:"+c.at("D/node-1/socket"), "device", "reseal",
		"--present", "file:"+c.at("D/seal/1"), "--new", "file:"+c.at("D/seal/next"))
	if said, err := half.CombinedOutput(); err == nil || !bytes.Contains(said, []byte("half done")) {
		panic(fmt.Errorf("the change of the seal secret did not stop half way: %s", said))
	}
	check(os.Remove(releases))
	check(os.Rename(c.at("releases"), releases))
	c.nodectl("cluster", "remove", "node-2", "--yes")
	m.writeFile("files/removed", awaitFile(c.at("D/node-2/data/removed")))
	c.stop()
	c.makeRelocatable()
	m.pack("reseal.tar.gz", c.dir, "D/node-1", "D/seal/1", "D/seal/next", "D/cluster.json", "D/operator.pem",
		"D/operator.pem.pub")
}

// awaitFile waits until a node has written a file, and returns the file's content.
func awaitFile(path string) []byte {
	for end := time.Now().Add(startTimeout); ; time.Sleep(50 * time.Millisecond) {
		if content, err := os.ReadFile(path); err == nil {
			return content
		} else if time.Now().After(end) {
			panic(err)
		}
	}
}

// saveFile copies a file of the work folder to the samples.
func (m *generator) saveFile(c *devCluster, name string) {
	content, err := os.ReadFile(c.at(name))
	check(err)
	m.writeFile("files/"+filepath.Base(name), content)
}

func (c *devCluster) client() *client.Client {
	key, err := os.ReadFile(c.at("D/operator.pem"))
	check(err)
	own, err := client.ParseKey(key)
	check(err)
	file, err := client.ReadClusterFile(c.at("D/cluster.json"))
	check(err)
	asking, err := client.New(file.Config(own))
	check(err)
	return asking
}

// fillAuditLog makes a node write a file of audit records.
func (c *devCluster) fillAuditLog(count int) {
	asking := c.client()
	defer asking.Close()
	for i := range count {
		_, err := asking.Do(context.Background(), api.KeyLabels,
			api.KeyLabelsRequest{Key: "released/both", Labels: map[string]string{"turn": fmt.Sprint(i)}}, new(api.Key))
		check(err)
	}
}

// wrappedKeys are a program's own table of data keys.
type wrappedKeys map[[16]byte][]byte

func (w wrappedKeys) Put(_ context.Context, id [16]byte, wrapped []byte) error {
	w[id] = wrapped
	return nil
}

func (w wrappedKeys) Get(_ context.Context, id [16]byte) ([]byte, error) { return w[id], nil }

// envelopeSample is what a program has stored under a data key.
type envelopeSample struct {
	Key                    string
	ID                     []byte
	Wrapped, Value, Stream []byte
}

func (c *devCluster) envelopes() {
	ctx := context.Background()
	asking := c.client()
	defer asking.Close()
	var all []envelopeSample
	for _, key := range []string{"released/aes-256", "released/rsa-2048"} {
		keys := wrappedKeys{}
		sealer, err := envelope.New(envelope.Config{Custodian: asking, Key: key, Store: keys})
		check(err)
		value, err := sealer.Seal(ctx, []byte("a value"), []byte("its place"))
		check(err)
		var stream bytes.Buffer
		w, err := sealer.NewWriter(ctx, &stream, []byte("its place"))
		check(err)
		_, err = io.WriteString(w, "a stream")
		check(err)
		check(w.Close())
		for id, wrapped := range keys {
			all = append(all, envelopeSample{key, id[:], wrapped, value, stream.Bytes()})
		}
		sealer.Close()
	}
	c.writeJSON("files/envelope.json", all)
}

// restore deletes the logs of the stopped nodes, and restores the cluster from a backup. It leaves the nodes stopped.
func (c *devCluster) restore(backup string) {
	for number := 1; number <= 3; number++ {
		dir := c.at(fmt.Sprintf("D/node-%d", number))
		check(os.RemoveAll(dir + "/data/raft"))
		node := exec.Command(c.program, "run", "--config", dir+"/config.yaml")
		check(node.Start())
		defer func() {
			check(node.Process.Signal(os.Interrupt))
			check(node.Wait())
		}()
	}
	// Without --lost, the command fails until every node has started.
	args := c.asOperator([]string{"cluster", "restore", "--from", backup, "--dir", c.work, "--accept-loss", "--yes"})
	for end := time.Now().Add(startTimeout); ; time.Sleep(time.Second) {
		output, err := exec.Command(c.program, args...).CombinedOutput()
		if err == nil {
			return
		}
		if time.Now().After(end) {
			panic(fmt.Errorf("no restore after %v: %s%w", startTimeout, output, err))
		}
	}
}

// rejectPIN starts the first node with a wrong PIN, which stays in its configuration.
func (c *devCluster) rejectPIN() {
	check(os.WriteFile(c.at("D/wrong-pin"), []byte("135792468\n"), 0o600))
	config := c.at("D/node-1/config.yaml")
	content, err := os.ReadFile(config)
	check(err)
	device := "soft:" + c.at("D/node-1/device")
	content = bytes.Replace(content, []byte(device), []byte(device+"?pin-source=file:"+c.at("D/wrong-pin")), 1)
	check(os.WriteFile(config, content, 0o600))
	node := exec.Command(c.program, "run", "--config", config)
	check(node.Start())
	defer func() {
		check(node.Process.Signal(os.Interrupt))
		check(node.Wait())
	}()
	for end := time.Now().Add(startTimeout); ; time.Sleep(50 * time.Millisecond) {
		content, err := os.ReadFile(c.at("D/node-1/data/pin-rejected"))
		if bytes.Contains(content, []byte(`"rejected": true`)) {
			return
		}
		if time.Now().After(end) {
			panic(fmt.Errorf("no PIN was rejected after %v: %s%w", startTimeout, content, err))
		}
	}
}
