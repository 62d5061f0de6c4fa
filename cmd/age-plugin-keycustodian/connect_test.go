package main

import (
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"filippo.io/age/armor"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile/memberstest"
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
	path := useCluster(t, memberstest.SetMembers(3, a, b, c))
	memberstest.Stop(a)
	memberstest.SetMembers(5, b, c, d)
	printIdentity("files/backup") // these nodes have no keys, but they answer
	if file, err := client.ReadClusterFile(path); err != nil || memberstest.Names(file.Cluster.Members) != "b c d" {
		t.Errorf("%+v, %v", file, err)
	}
}

func TestThePluginRepeatsNoSecret(t *testing.T) {
	path := useCluster(t, memberstest.SetMembers(1, memberstest.Start(t, "a")))
	const planted = "plum-Ladder-83-quartz"
	key := "-----BEGIN PRIVATE KEY-----\n" + planted + "\n-----END PRIVATE KEY-----"
	header := base64.StdEncoding.EncodeToString([]byte("age-encryption.org/v1\n-> scrypt ")) // calls for a passphrase
	if err := os.WriteFile(path+".pem", []byte(armor.Header+"\n"+header+"\n"+armor.Footer+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, given := range [][2]string{ // the plugin reads the last one first
		{"NODECTL_PASSPHRASE_FILE", planted}, {"NODECTL_KEY", planted}, {"NODECTL_KEY", strings.Repeat(planted, 20)}, {"NODECTL_KEY", key},
		{"NODECTL_CLUSTER", key},
	} {
		t.Setenv(given[0], given[1])
		if said := displayError(printIdentity("files/backup")).Error(); strings.Contains(said, planted) || !strings.Contains(said, given[0]) {
			t.Errorf("%s: %s", given[0], said)
		}
	}
}
