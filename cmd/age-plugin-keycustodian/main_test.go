package main

import (
	"context"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"filippo.io/age"
	"filippo.io/age/armor"
	"filippo.io/age/plugin"
	"filippo.io/age/tag"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// The test binary acts as the plugin if age calls it by the plugin's name.
func TestMain(m *testing.M) {
	if filepath.Base(os.Args[0]) == "age-plugin-keycustodian" {
		main()
		return
	}
	os.Exit(m.Run())
}

// setUp starts a cluster with a key for files, and returns a folder with an operator's key.pem
// and cluster.json. It puts the plugin into the PATH.
func setUp(t *testing.T) (folder string) {
	t.Helper()
	return setUpIn(t, nodetest.Start(t, 1))
}

func setUpIn(t *testing.T, cluster *nodetest.Cluster) (folder string) {
	t.Helper()
	remote := cluster.Client()
	spec := api.KeyCreateRequest{Name: "files/backup", Type: "ecdsa-p256", Usage: []api.Verb{api.VerbDerive}}
	if _, err := remote.CreateKey(t.Context(), spec); err != nil {
		t.Fatal(err)
	}
	members, err := remote.Refresh(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	members.Members[0].Address = expose(t, cluster, members.Members[0].Address)
	home := t.TempDir()
	folder = filepath.Join(home, ".config", "keycustodian")
	der, err := x509.MarshalPKCS8PrivateKey(cluster.Operators[0].Key)
	program, err1 := os.Executable()
	if err := errors.Join(err, err1, os.MkdirAll(folder, 0o700), os.Symlink(program, filepath.Join(home, "age-plugin-keycustodian")),
		os.WriteFile(filepath.Join(folder, "key.pem"), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), 0o600),
		(&client.ClusterFile{Format: client.ClusterFormat, Cluster: members}).Write(filepath.Join(folder, "cluster.json"))); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"NODECTL_ADDR", "NODECTL_CLUSTER", "NODECTL_KEY", "NODECTL_PASSPHRASE_FILE", "XDG_CONFIG_HOME"} {
		t.Setenv(name, "")
	}
	t.Setenv("HOME", home)
	t.Setenv("PATH", home+":"+os.Getenv("PATH"))
	return folder
}

// expose makes a member, whose network is in memory, reachable for other processes at a port on
// loopback.
func expose(t *testing.T, cluster *nodetest.Cluster, member string) (address string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	outside := cluster.Network.Host("10.0.2.1")
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				defer c.Close()
				to, err := outside.Dial(context.Background(), member)
				if err != nil {
					return
				}
				defer to.Close()
				go io.Copy(to, c)
				io.Copy(c, to)
			}()
		}
	}()
	return l.Addr().String()
}

func run(t *testing.T, input, name string, arguments ...string) (string, error) {
	t.Helper()
	c := exec.CommandContext(t.Context(), name, arguments...)
	c.Stdin = strings.NewReader(input)
	out, err := c.Output()
	var ended *exec.ExitError
	if errors.As(err, &ended) {
		err = errors.New(string(ended.Stderr))
	}
	return string(out), err
}

// install builds a program that Debian does not have yet. Go's caches are in the HOME with
// which the test was started.
func install(t *testing.T, program string) (path string) {
	t.Helper()
	folder := t.TempDir()
	c := exec.CommandContext(t.Context(), "go", "install", program)
	c.Env = append(os.Environ(), "GOBIN="+folder)
	if out, err := c.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	return filepath.Join(folder, "age")
}

// age 1.3 encrypts to the recipient, older releases to the identity. Both decrypt both.
func TestAge(t *testing.T) {
	testtier.Files(t, "/usr/bin/age")
	newer, older := install(t, "filippo.io/age/cmd/age@v1.3.2"), "/usr/bin/age"
	folder := setUp(t)
	identities, err := run(t, "", "age-plugin-keycustodian", "files/backup")
	if err != nil {
		t.Fatal(err)
	}
	file := filepath.Join(folder, "identity.txt")
	if err := os.WriteFile(file, []byte(identities), 0o600); err != nil {
		t.Fatal(err)
	}
	_, recipient, _ := strings.Cut(identities, "# recipient: ")
	recipient, _, _ = strings.Cut(recipient, "\n")

	for _, to := range [][]string{{newer, "-r", recipient}, {newer, "-e", "-i", file}, {older, "-e", "-i", file}} {
		sealed, err := run(t, "a secret", to[0], to[1:]...)
		if err != nil {
			t.Errorf("%v: %v", to, err)
			continue
		}
		if to[1] == "-e" && !strings.Contains(sealed, "\n-> p256tagv2 ") {
			t.Errorf("%v: the plugin wrote a tag that links files: %.40q", to, sealed)
		}
		for _, program := range []string{newer, older} {
			if plain, err := run(t, sealed, program, "-d", "-i", file); err != nil || plain != "a secret" {
				t.Errorf("%v, then %s -d: %q, %v", to, program, plain, err)
			}
		}
	}
}

// age reports errors in words that help.
func TestErrors(t *testing.T) {
	testtier.Long(t)
	folder := setUp(t)
	if _, err := run(t, "", "age-plugin-keycustodian", "files/other"); err == nil || !strings.Contains(err.Error(), "files/other") {
		t.Errorf("a missing key: %v", err)
	}
	if _, err := run(t, "", "age-plugin-keycustodian"); err == nil || !strings.Contains(err.Error(), "age-plugin-keycustodian KEY prints") {
		t.Errorf("without a key: %v", err)
	}
	if out, err := run(t, "", "age-plugin-keycustodian", "files/backup@1"); out != "" || err == nil || !strings.Contains(err.Error(), "without a version") {
		t.Errorf("a version: %q, %v", out, err)
	}
	t.Setenv("NODECTL_KEY", filepath.Join(folder, "none.pem"))
	if _, err := run(t, "", "age-plugin-keycustodian", "files/backup"); err == nil || !strings.Contains(err.Error(), "set NODECTL_KEY to the client's key") {
		t.Errorf("without the client's key: %v", err)
	}
}

// If the client's key has a passphrase, age asks for it, or it comes from a file.
func TestPassphrase(t *testing.T) {
	testtier.Long(t)
	folder := setUp(t)
	identities, err := run(t, "", "age-plugin-keycustodian", "files/backup")
	if err != nil {
		t.Fatal(err)
	}
	lines := strings.Split(strings.TrimSpace(identities), "\n")
	//lint:ignore SA1019 the plugin's recipients are P-256 keys
	recipient, err := tag.ParseRecipient(strings.TrimPrefix(lines[1], "# recipient: "))
	if err != nil {
		t.Fatal(err)
	}
	stanzas, err := recipient.Wrap(make([]byte, 16))
	if err != nil {
		t.Fatal(err)
	}
	encryptKey(t, filepath.Join(folder, "key.pem"), "open sesame")

	asked := ""
	ui := &plugin.ClientUI{RequestValue: func(_, prompt string, secret bool) (string, error) {
		asked = prompt
		return "open sesame", nil
	}}
	identity, err := plugin.NewIdentity(lines[3], ui)
	if err != nil {
		t.Fatal(err)
	}
	if fileKey, err := identity.Unwrap(stanzas); err != nil || len(fileKey) != 16 || !strings.Contains(asked, "passphrase") {
		t.Errorf("asked for %q: %x, %v", asked, fileKey, err)
	}
	if err := os.WriteFile(filepath.Join(folder, "passphrase"), []byte("open sesame\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	t.Setenv("NODECTL_PASSPHRASE_FILE", filepath.Join(folder, "passphrase"))
	if again, err := run(t, "", "age-plugin-keycustodian", "files/backup"); err != nil || again != identities {
		t.Errorf("%q, %v", again, err)
	}
	armoured, err := os.Open(filepath.Join(folder, "key.pem"))
	if err != nil {
		t.Fatal(err)
	}
	defer armoured.Close()
	bare, err := io.ReadAll(armor.NewReader(armoured))
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(folder, "key.pem"), bare, 0o600); err != nil {
		t.Fatal(err)
	}
	if again, err := run(t, "", "age-plugin-keycustodian", "files/backup"); err != nil || again != identities {
		t.Errorf("a key file without armour: %q, %v", again, err)
	}
}

// encryptKey encrypts a key file as nodectl client new does with a passphrase.
func encryptKey(t *testing.T, path, passphrase string) {
	t.Helper()
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	recipient, err := age.NewScryptRecipient(passphrase)
	if err != nil {
		t.Fatal(err)
	}
	recipient.SetWorkFactor(10)
	file, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	armoured := armor.NewWriter(file)
	w, err := age.Encrypt(armoured, recipient)
	if err != nil {
		t.Fatal(err)
	}
	_, err = w.Write(content)
	if err := errors.Join(err, w.Close(), armoured.Close(), file.Close()); err != nil {
		t.Fatal(err)
	}
}
