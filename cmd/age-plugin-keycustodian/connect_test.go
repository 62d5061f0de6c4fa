package main

import (
	"crypto/x509"
	"encoding/pem"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/internal/clusterfile/memberstest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// useCluster writes a cluster file and a client's key, and names them in the environment.
func useCluster(t *testing.T, list api.Cluster) (path string) {
	t.Helper()
	path = filepath.Join(t.TempDir(), "cluster.json")
	key, _ := memberstest.NewKey(t)
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err := errors.Join(err, os.WriteFile(path+".pem", pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), 0o600),
		(&client.ClusterFile{Format: client.ClusterFormat, Cluster: list, Operators: &api.OperatorSet{}}).Write(path)); err != nil {
		t.Fatal(err)
	}
	t.Setenv("NODECTL_ADDR", "")
	t.Setenv("NODECTL_CLUSTER", path)
	t.Setenv("NODECTL_KEY", path+".pem")
	return path
}

func TestThePluginRefreshesTheClusterFile(t *testing.T) {
	a, b, c, d := memberstest.Start(t, "a"), memberstest.Start(t, "b"), memberstest.Start(t, "c"), memberstest.Start(t, "d")
	path := useCluster(t, memberstest.Agree(3, a, b, c))
	memberstest.Stop(a)
	memberstest.Agree(5, b, c, d)
	show("files/backup") // these nodes have no keys, but they answer
	if file, err := client.ReadClusterFile(path); err != nil || memberstest.Names(file.Cluster.Members) != "b c d" {
		t.Errorf("%+v, %v", file, err)
	}
}
