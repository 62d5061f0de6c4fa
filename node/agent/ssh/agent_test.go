package ssh_test

import (
	"crypto"
	"crypto/x509"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/crypto/ssh"
	sshagent "golang.org/x/crypto/ssh/agent"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

func parse(t *testing.T, der []byte) crypto.PublicKey {
	t.Helper()
	public, err := x509.ParsePKIXPublicKey(der)
	if err != nil {
		t.Fatal(err)
	}
	return public
}

// RSA signs with the hash that the flags name. Without such a flag, which means SHA-1, it
// does not sign.
func TestFlags(t *testing.T) {
	t.Parallel()
	u := newUser(t, api.KeyCreateRequest{Name: "ssh/rsa", Type: "rsa-2048"})
	public, _, _, _, err := ssh.ParseAuthorizedKey([]byte(u.public("ssh/rsa")))
	if err != nil {
		t.Fatal(err)
	}
	for flags, want := range map[sshagent.SignatureFlags]string{0: "", 1: "", 2: "rsa-sha2-256", 4: "rsa-sha2-512"} {
		signature, err := u.agent.SignWithFlags(public, []byte("text"), flags)
		switch {
		case want == "":
			if err == nil {
				t.Errorf("flags %d: a signature by %s", flags, signature.Format)
			}
		case err != nil || signature.Format != want || public.Verify([]byte("text"), signature) != nil:
			t.Errorf("flags %d: %+v, %v", flags, signature, err)
		}
	}
}

// An older version signs though it is not listed. A disabled version does not sign, and the
// one before it is listed instead.
func TestVersions(t *testing.T) {
	t.Parallel()
	u := newUser(t, api.KeyCreateRequest{Name: "ssh/a", Type: "ecdsa-p256"})
	if _, err := u.custodian.RotateKey(t.Context(), "ssh/a"); err != nil {
		t.Fatal(err)
	}
	listed := func(want ...string) {
		t.Helper()
		keys, err := u.agent.List()
		if err != nil {
			t.Fatal(err)
		}
		var got []string
		for _, key := range keys {
			got = append(got, key.Comment+" "+strings.TrimSpace(string(ssh.MarshalAuthorizedKey(key))))
		}
		for i, ref := range want {
			want[i] += " " + strings.TrimSpace(u.public(ref))
		}
		if strings.Join(got, "\n") != strings.Join(want, "\n") {
			t.Errorf("listed:\n%s\nwant:\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
		}
	}
	listed("ssh/a")
	for _, ref := range []string{"ssh/a@1", "ssh/a@2"} {
		public, _, _, _, err := ssh.ParseAuthorizedKey([]byte(u.public(ref)))
		if err != nil {
			t.Fatal(err)
		}
		if signature, err := u.agent.Sign(public, []byte("text")); err != nil || public.Verify([]byte("text"), signature) != nil {
			t.Errorf("%s: %v", ref, err)
		}
	}
	u.write("one.pub", u.public("ssh/a@1"))
	listed("ssh/a", "ssh/a@1")
	if _, err := u.client.Do(t.Context(), api.KeyDisable, api.KeyRequest{Key: "ssh/a@2"}, nil); err != nil {
		t.Fatal(err)
	}
	keys, err := u.agent.List()
	if err != nil || len(keys) != 1 || keys[0].Comment != "ssh/a" || string(ssh.MarshalAuthorizedKey(keys[0])) != u.public("ssh/a@1") {
		t.Errorf("listed with the newest disabled: %v, %v", keys, err)
	}
	second, _, _, _, err := ssh.ParseAuthorizedKey([]byte(u.public("ssh/a@2")))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := u.agent.Sign(second, []byte("text")); err == nil {
		t.Error("a disabled version signs")
	}
}

// Go programs get signers, with their certificates.
func TestSigners(t *testing.T) {
	testtier.Programs(t, "ssh-keygen")
	t.Parallel()
	u := newUser(t, api.KeyCreateRequest{Name: "ssh/ca", Type: "ecdsa-p256"}, api.KeyCreateRequest{Name: "ssh/rsa", Type: "rsa-2048"})
	u.write("rsa.pub", u.public("ssh/rsa"))
	u.certify("rsa.pub")
	signers, err := u.agent.Signers()
	if err != nil || len(signers) != 3 {
		t.Fatalf("%d signers, %v; want those of the authority, of a certificate and of its key", len(signers), err)
	}
	if _, ok := signers[1].PublicKey().(*ssh.Certificate); !ok {
		t.Errorf("before the key is a %s and not its certificate", signers[1].PublicKey().Type())
	}
	for _, s := range signers {
		algorithm := ""
		if strings.Contains(s.PublicKey().Type(), "rsa") {
			algorithm = ssh.KeyAlgoRSASHA512
		}
		signature, err := s.(ssh.AlgorithmSigner).SignWithAlgorithm(nil, []byte("text"), algorithm)
		if err != nil || s.PublicKey().Verify([]byte("text"), signature) != nil {
			t.Errorf("%s: %v", s.PublicKey().Type(), err)
		}
	}
}

// Bad files in the folder do not affect the other keys.
func TestFolder(t *testing.T) {
	t.Parallel()
	u := newUser(t, api.KeyCreateRequest{Name: "ssh/a", Type: "ecdsa-p256"})
	u.write("text.pub", "no key")
	u.write("empty.pub", "")
	u.write("of-another.pub", "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIGq1g6HqMpVAJ8kpfxVzX0mRGSGcZ3vHGBo2k5cA4pQw")
	if err := errors.Join(os.Mkdir(filepath.Join(u.folder, "folder.pub"), 0o700), syscall.Mkfifo(filepath.Join(u.folder, "pipe.pub"), 0o600)); err != nil {
		t.Fatal(err)
	}
	if keys, err := u.agent.List(); err != nil || len(keys) != 1 {
		t.Errorf("%d keys, %v", len(keys), err)
	}
	if _, err := u.agent.Extension("session-bind@openssh.com", nil); !errors.Is(err, sshagent.ErrExtensionUnsupported) {
		t.Errorf("extension: %v", err)
	}
}
