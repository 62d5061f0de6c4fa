package agentcmd

import (
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

func TestVariablesInUseStay(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, name := range []string{"ssh", "vault", "live", "stale"} {
		l, err := net.ListenUnix("unix", &net.UnixAddr{Name: name})
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		if l.SetUnlinkOnClose(false); name == "stale" {
			l.Close()
		}
	}
	if err := os.Symlink("ssh", "link"); err != nil {
		t.Fatal(err)
	}
	type env = map[string]string
	both := env{"SSH_AUTH_SOCK": "live", "VAULT_ADDR": "https://vault.invalid"}
	for _, test := range []struct {
		env     env
		options agentOptions
		set     string // the protocols whose variables are set
		said    bool
	}{
		{env: nil, set: "vault ssh"},
		{env: both, said: true},
		{env: both, options: agentOptions{protocols: []string{"ssh"}}, set: "ssh"},
		{env: both, options: agentOptions{listen: "127.0.0.1:0"}, set: "vault", said: true},
		{env: env{"SSH_AUTH_SOCK": "stale", "VAULT_ADDR": "unix://gone", "VAULT_TOKEN": "old"}, set: "vault ssh"},
		{env: env{"SSH_AUTH_SOCK": "link", "VAULT_ADDR": "unix://vault"}, set: "vault ssh"},
		{env: env{"SSH_AUTH_SOCK": "live", sshMarkerVar: "live", "VAULT_ADDR": "http://127.0.0.1:1", vaultMarkerVar: "http://127.0.0.1:1"}, set: "vault ssh"},
		{env: env{"SSH_AUTH_SOCK": "live", sshMarkerVar: "stale"}, set: "vault", said: true},
		{env: env{"VAULT_ADDR": "unix://vault", "BAO_ADDR": "unix://live"}, set: "ssh", said: true},
		{env: env{"VAULT_AGENT_ADDR": "http://127.0.0.1:1"}, set: "ssh", said: true},
		{env: env{"VAULT_TOKEN": "theirs"}, set: "ssh", said: true},
		{env: env{"VAULT_TOKEN": noToken}, set: "vault ssh"},
	} {
		var said strings.Builder
		a := &cli.App{Streams: cli.Streams{Err: &said}, Getenv: func(name string) string { return test.env[name] }}
		sockets, err := probeSockets(".", test.options)
		if err != nil {
			t.Fatal(err)
		}
		var set []string
		for _, v := range socketVariables(a, test.options, sockets) {
			if name, found := (env{"VAULT_TOKEN": "vault", "SSH_AUTH_SOCK": "ssh"})[v.Name]; found {
				set = append(set, name)
			}
		}
		if got := strings.Join(set, " "); got != test.set || (strings.Count(said.String(), "\n") == 1) != test.said {
			t.Errorf("%v, %+v: sets %q and says %q, want %q", test.env, test.options, got, &said, test.set)
		}
	}
}

// OpenBao's programs prefer their own variables to Vault's.
func TestVariablesOfOpenBaoAreReplaced(t *testing.T) {
	t.Parallel()
	env := map[string]string{"BAO_TOKEN": "theirs", "BAO_AGENT_ADDR": "http://127.0.0.1:1"}
	getenv := func(name string) string { return env[name] }
	if got := vaultConflict(getenv, "vault"); got != "BAO_AGENT_ADDR" {
		t.Errorf("in use: %q", got)
	}
	vault, _ := lookupProtocol("vault")
	all := socketVariables(&cli.App{Getenv: getenv}, agentOptions{protocols: []string{"vault"}}, []agentSocket{{protocol: vault, path: "/v"}})
	if !slices.Contains(all, variable{"BAO_TOKEN", noToken}) || !slices.Contains(all, variable{"BAO_AGENT_ADDR", "unix:///v"}) {
		t.Errorf("sets %v", all)
	}
}

func TestALoginToAnotherVaultIsAConflict(t *testing.T) {
	t.Parallel()
	vault, _ := lookupProtocol("vault")
	for _, test := range []struct {
		name, token, address string
		protocols            []string
		redirects, namesFile bool
	}{
		{name: "logged in", token: "their-secret", namesFile: true},
		{name: "empty file", redirects: true},
		{name: "vault requested", token: "their-secret", protocols: []string{"vault"}, redirects: true},
		{name: "vault excluded", token: "their-secret", protocols: []string{"pkcs11", "ssh"}},
		{name: "variables left unchanged", token: "their-secret", address: "https://vault.invalid"},
	} {
		env := map[string]string{"HOME": t.TempDir(), "VAULT_ADDR": test.address}
		if err := os.WriteFile(filepath.Join(env["HOME"], ".vault-token"), []byte(test.token), 0o600); err != nil {
			t.Fatal(err)
		}
		var stderr strings.Builder
		a := &cli.App{Streams: cli.Streams{Err: &stderr}, Getenv: func(name string) string { return env[name] }}
		all := socketVariables(a, agentOptions{protocols: test.protocols}, []agentSocket{{protocol: vault, path: "/v"}})
		redirects := slices.Contains(all, variable{"VAULT_AGENT_ADDR", "unix:///v"})
		namesFile := strings.Contains(stderr.String(), ".vault-token")
		if redirects != test.redirects || namesFile != test.namesFile || strings.Contains(stderr.String(), "their-secret") {
			t.Errorf("%s: sets %v and prints %q", test.name, all, &stderr)
		}
	}
}
