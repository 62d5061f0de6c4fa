package ssh_test

import (
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/crypto/ssh"
	sshagent "golang.org/x/crypto/ssh/agent"

	"github.com/keycustodian/keycustodian/dev/testtier"
	keyssh "github.com/keycustodian/keycustodian/node/agent/ssh"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// user runs programs that use an agent over its socket.
type user struct {
	t         *testing.T
	client    *client.Client
	custodian custodian.Custodian
	agent     sshagent.ExtendedAgent
	folder    string // for the user's files; also the agent's Config.Folder
	socket    string
}

// newUser serves an agent with keys of a real cluster.
func newUser(t *testing.T, keys ...api.KeyCreateRequest) *user {
	t.Helper()
	u := &user{t: t, client: nodetest.Start(t, 1).Client(), folder: t.TempDir()}
	u.custodian = custodian.FromClient(u.client)
	for _, key := range keys {
		if _, err := u.custodian.CreateKey(t.Context(), key); err != nil {
			t.Fatal(err)
		}
	}
	u.agent = keyssh.New(t.Context(), u.custodian, keyssh.Config{Folder: u.folder})
	u.socket = u.listen("socket", u.agent)
	return u
}

// listen serves an agent on a socket in the folder, and returns the socket's path.
func (u *user) listen(name string, served sshagent.Agent) string {
	u.t.Helper()
	l, err := net.Listen("unix", filepath.Join(u.folder, name))
	if err != nil {
		u.t.Fatal(err)
	}
	u.t.Cleanup(func() { l.Close() })
	go accept(l, func(c net.Conn) { sshagent.ServeAgent(served, c) })
	return l.Addr().String()
}

// certify has ssh-keygen certify a public key file with the key ssh/ca, which the user's own agent must refuse.
func (u *user) certify(file string) {
	u.t.Helper()
	u.write("ca", u.public("ssh/ca"))
	arguments := []string{"-U", "-s", "ca", "-I", "me", "-n", "root", "-V", "-1h:+1h", file}
	if out, err := u.run("ssh-keygen", arguments...); err == nil {
		u.t.Fatalf("the agent for logins signed a certificate: %s", out)
	}
	socket := u.listen("ca.s", keyssh.New(u.t.Context(), u.custodian, keyssh.Config{Authority: "ssh/ca"}))
	u.must("env", append([]string{"SSH_AUTH_SOCK=" + socket, "ssh-keygen"}, arguments...)...)
}

func accept(l net.Listener, serve func(net.Conn)) {
	for {
		c, err := l.Accept()
		if err != nil {
			return
		}
		go func() {
			defer c.Close()
			serve(c)
		}()
	}
}

// run runs a program in the folder, with the agent and without the settings of the person who
// runs the test.
func (u *user) run(name string, arguments ...string) (string, error) {
	u.t.Helper()
	c := exec.CommandContext(u.t.Context(), name, arguments...)
	c.Dir = u.folder
	c.Env = []string{"PATH=" + os.Getenv("PATH"), "HOME=" + u.folder, "SSH_AUTH_SOCK=" + u.socket, "GIT_CONFIG_NOSYSTEM=1", "GIT_CONFIG_GLOBAL=" + os.DevNull}
	out, err := c.CombinedOutput()
	return string(out), err
}

func (u *user) must(name string, arguments ...string) string {
	u.t.Helper()
	out, err := u.run(name, arguments...)
	if err != nil {
		u.t.Fatalf("%s %s: %v\n%s", name, strings.Join(arguments, " "), err, out)
	}
	return out
}

func (u *user) write(name, content string) {
	u.t.Helper()
	if err := os.WriteFile(filepath.Join(u.folder, name), []byte(content), 0o600); err != nil {
		u.t.Fatal(err)
	}
}

// public returns a version's public key as a line of authorized_keys.
func (u *user) public(ref string) string {
	u.t.Helper()
	name, number, err := custodian.ParseRef(ref)
	if err != nil {
		u.t.Fatal(err)
	}
	key, err := u.custodian.Key(u.t.Context(), name)
	if err != nil {
		u.t.Fatal(err)
	}
	version, _ := custodian.Version(key, number)
	public, err := ssh.NewPublicKey(parse(u.t, version.Public))
	if err != nil {
		u.t.Fatal(err)
	}
	return string(ssh.MarshalAuthorizedKey(public))
}

// sshd is the command that runs a server for one connection, which is its standard input. It
// creates sshd's user and folder, which a system without the package lacks.
const sshd = `mount -t tmpfs tmpfs /run && mkdir /run/sshd && cp /etc/passwd /run/passwd &&
	{ grep -q ^sshd: /run/passwd || echo sshd:x:65533:65534::/run/sshd:/usr/sbin/nologin >> /run/passwd; } &&
	mount --bind /run/passwd /etc/passwd && exec "$(command -v sshd)" -i -e -f sshd_config`

// serve starts sshd for each connection to a port of loopback, with its host key in the agent.
func (u *user) serve(settings string) (port string) {
	u.t.Helper()
	u.write("host", u.public("ssh/host"))
	// With another HOME, the shell reads none of root's own files, which may print something.
	u.write("sshd_config", fmt.Sprintf("HostKeyAgent %s\nHostKey %s/host\nStrictModes no\nUsePAM no\nPidFile none\nSetEnv HOME=%[2]s\n%[3]s\n",
		u.socket, u.folder, settings))
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		u.t.Fatal(err)
	}
	u.t.Cleanup(func() { l.Close() })
	go accept(l, func(c net.Conn) {
		file, err := c.(*net.TCPConn).File()
		if err != nil {
			return
		}
		defer file.Close()
		server := exec.CommandContext(u.t.Context(), "unshare", "--mount", "sh", "-c", sshd)
		server.Dir, server.Stdin, server.Stdout, server.Stderr = u.folder, file, file, io.Discard
		server.Run()
	})
	_, port, _ = net.SplitHostPort(l.Addr().String())
	u.write("known_hosts", fmt.Sprintf("[127.0.0.1]:%s %s", port, u.public("ssh/host")))
	return port
}

// login lets ssh run a command at the server, with all keys that the agent lists or with one
// of them.
func (u *user) login(port string, options ...string) (string, error) {
	u.t.Helper()
	return u.run("ssh", append(append([]string{"-F", "none", "-p", port, "-o", "BatchMode=yes", "-o", "UserKnownHostsFile=" + u.folder + "/known_hosts",
		"-o", "GlobalKnownHostsFile=none", "-o", "StrictHostKeyChecking=yes"}, options...), "root@127.0.0.1", "echo in")...)
}

// ssh logs in with keys of three types, at a server whose own key is in the agent too.
func TestLogin(t *testing.T) {
	testtier.Programs(t, "ssh", "sshd", "unshare")
	testtier.Root(t)
	t.Parallel()
	u := newUser(t, api.KeyCreateRequest{Name: "ssh/host", Type: "ecdsa-p256"}, api.KeyCreateRequest{Name: "ssh/ec", Type: "ecdsa-p384"},
		api.KeyCreateRequest{Name: "ssh/ed", Type: "ed25519"}, api.KeyCreateRequest{Name: "ssh/rsa", Type: "rsa-2048"})
	for range 6 { // if these versions were listed, the server would give up before ssh reaches the other keys
		if _, err := u.custodian.RotateKey(t.Context(), "ssh/ec"); err != nil {
			t.Fatal(err)
		}
	}
	port := u.serve("AuthorizedKeysFile " + u.folder + "/authorized_keys")
	if out, err := u.login(port); err == nil {
		t.Errorf("logged in without an authorized key: %s", out)
	}
	for _, name := range []string{"ssh/ec", "ssh/ed", "ssh/rsa"} {
		u.write("authorized_keys", u.public(name))
		if out, err := u.login(port); err != nil || out != "in\n" {
			t.Errorf("%s: %v\n%s", name, err, out)
		}
	}
	if out, err := u.login(port, "-o", "IdentityAgent=none"); err == nil {
		t.Errorf("logged in without an agent: %s", out)
	}
	if out, err := u.run("env", "SSH_AUTH_SOCK=none", "ssh", "-F", "none", "-p", port, "-o", "BatchMode=yes", "-o", "UserKnownHostsFile=known_hosts",
		"-o", "IdentityAgent="+u.socket, "root@127.0.0.1", "echo in"); err != nil || out != "in\n" {
		t.Errorf("by IdentityAgent: %v\n%s", err, out)
	}
	if out, err := u.login(port, "-o", "PubkeyAcceptedAlgorithms=ssh-rsa"); err == nil {
		t.Errorf("logged in with a signature over SHA-1: %s", out)
	}
}

// ssh-keygen signs certificates with an authority's key in the agent, and ssh logs in with a
// certificate for a key in the agent.
func TestAuthority(t *testing.T) {
	testtier.Programs(t, "ssh", "ssh-keygen", "sshd", "unshare")
	testtier.Root(t)
	t.Parallel()
	for _, kind := range []string{"ecdsa-p256", "rsa-2048"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			u := newUser(t, api.KeyCreateRequest{Name: "ssh/ca", Type: kind}, api.KeyCreateRequest{Name: "ssh/host", Type: "ecdsa-p256"},
				api.KeyCreateRequest{Name: "ssh/me", Type: "ecdsa-p256"})
			u.write("ca", u.public("ssh/ca"))
			u.write("me.pub", u.public("ssh/me"))
			port := u.serve("AuthorizedKeysFile none\nTrustedUserCAKeys " + u.folder + "/ca")
			if out, err := u.login(port); err == nil {
				t.Errorf("logged in without a certificate: %s", out)
			}
			u.certify("me.pub")
			if out, err := u.login(port); err != nil || out != "in\n" {
				t.Errorf("%v\n%s", err, out)
			}
		})
	}
}

// git signs a commit with a key in the agent and verifies it, also with a version that is not
// the newest.
func TestGit(t *testing.T) {
	testtier.Programs(t, "git", "ssh-keygen")
	t.Parallel()
	u := newUser(t, api.KeyCreateRequest{Name: "ssh/git", Type: "ecdsa-p256"})
	first := strings.TrimSpace(u.public("ssh/git@1"))
	u.write("allowed", "me@example.org "+first+"\n")
	u.must("git", "init", "-q", "repository")
	sign := func() (string, error) {
		return u.run("git", "-C", "repository", "-c", "user.name=me", "-c", "user.email=me@example.org", "-c", "gpg.format=ssh",
			"-c", "user.signingkey=key::"+first, "commit", "-q", "--allow-empty", "-S", "-m", "signed")
	}
	verify := func() {
		t.Helper()
		out := u.must("git", "-C", "repository", "-c", "gpg.ssh.allowedSignersFile="+u.folder+"/allowed", "verify-commit", "HEAD")
		if !strings.Contains(out, `Good "git" signature for me@example.org`) {
			t.Error(out)
		}
	}
	if out, err := sign(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	verify()
	if _, err := u.custodian.RotateKey(t.Context(), "ssh/git"); err != nil {
		t.Fatal(err)
	}
	ctx := custodian.WithProgram(t.Context(), custodian.Program{Name: "ssh-keygen"})
	u.socket = u.listen("keygen", keyssh.New(ctx, u.custodian, keyssh.Config{}))
	if out, err := sign(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	verify()
	if _, err := u.client.Do(t.Context(), api.KeyDisable, api.KeyRequest{Key: "ssh/git@1"}, nil); err != nil {
		t.Fatal(err)
	}
	if out, err := sign(); err == nil {
		t.Errorf("a disabled version signs: %s", out)
	}
}

// ssh-add lists the keys and can change nothing.
func TestSSHAdd(t *testing.T) {
	testtier.Programs(t, "ssh-add", "ssh-keygen")
	t.Parallel()
	u := newUser(t, api.KeyCreateRequest{Name: "ssh/a", Type: "ecdsa-p256"}, api.KeyCreateRequest{Name: "db/b", Type: "ecdsa-p256"},
		api.KeyCreateRequest{Name: "ssh/derive", Type: "ecdsa-p256", Usage: []api.Verb{api.VerbDerive}}, api.KeyCreateRequest{Name: "ssh/aes", Type: "aes-256"})
	list := u.must("ssh-add", "-L")
	if want := strings.TrimSpace(u.public("ssh/a")) + " ssh/a\n"; list != want {
		t.Errorf("listed:\n%s\nwant:\n%s", list, want)
	}
	u.must("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "own")
	for _, arguments := range [][]string{{"own"}, {"-D"}, {"-d", "own.pub"}} {
		if out, err := u.run("ssh-add", arguments...); err == nil {
			t.Errorf("ssh-add %v: %s", arguments, out)
		}
	}
	if now := u.must("ssh-add", "-L"); now != list {
		t.Errorf("listed after that:\n%s", now)
	}
}
