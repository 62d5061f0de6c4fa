package client_test

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"testing"

	"github.com/keycustodian/keycustodian/node/client"
)

// stopCluster stops the cluster of the examples, if one of them has started it.
var stopCluster = func() {}

func TestMain(m *testing.M) {
	defer func() { stopCluster() }()
	m.Run()
}

// connected returns an operator's client of a cluster that nodectl dev runs. The cluster is not in this process,
// because a node imports this package: go test would compile the node a second time for these tests.
var connected = sync.OnceValue(func() *client.Client {
	dir := must(os.MkdirTemp("", "examples"))
	stopCluster = func() { os.RemoveAll(dir) }
	nodectl, cluster := filepath.Join(dir, "nodectl"), filepath.Join(dir, "cluster")
	build := exec.Command("go", "build", "-buildvcs=false", "-ldflags=-s -w", "-o", nodectl, "../../cmd/nodectl")
	if out, err := build.CombinedOutput(); err != nil {
		panic(fmt.Sprintf("go build: %v\n%s", err, out))
	}

	dev := exec.Command(nodectl, "dev", "--nodes", "1", "--dir", cluster)
	dev.Stderr = os.Stderr
	output := bufio.NewScanner(must(dev.StdoutPipe()))
	if err := dev.Start(); err != nil {
		panic(err)
	}
	stopCluster = func() {
		dev.Process.Signal(os.Interrupt)
		dev.Wait()
		os.RemoveAll(dir)
	}
	for output.Text() != "ready" {
		if !output.Scan() {
			panic("nodectl dev exited before it was ready")
		}
	}

	key := must(client.ParseKey(must(os.ReadFile(filepath.Join(cluster, "operator.pem")))))
	file := must(client.ReadClusterFile(filepath.Join(cluster, "cluster.json")))
	return must(client.New(file.Config(key)))
})
