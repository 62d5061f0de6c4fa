package agentcmd

import (
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
)

// A protocol is an interface through which the agent offers keys. Its name is also the file name of its socket.
type protocol struct {
	name string
	// variables returns the environment variables that direct programs to the socket at path.
	variables func(path string) []variable
	// conflict returns the name of a variable that already refers to another server, or "" if there is none. The socket
	// at path and other nodectl agents do not count. If conflict is nil, the variables are always set.
	conflict func(getenv func(string) string, path string) string
}

// protocols lists the protocols that the agent supports.
//
// The ssh and vault protocols repeat their address in a marker variable, sshMarkerVar or vaultMarkerVar. An agent that
// is started later in that environment can then tell a nodectl agent's address, which it may replace, from that of the
// user's own ssh-agent or Vault server.
var protocols = []protocol{
	{name: "pkcs11",
		variables: func(path string) []variable { return []variable{{p11KitAddress, "unix:path=" + path}} }},
	// Some clients require a non-empty token, although the socket needs none.
	{name: "vault",
		variables: func(path string) []variable { return vaultVariables("unix://"+path, noToken) },
		conflict:  vaultConflict},
	{name: "ssh",
		variables: func(path string) []variable { return []variable{{"SSH_AUTH_SOCK", path}, {sshMarkerVar, path}} },
		conflict:  sshConflict},
	// kube-apiserver reads the socket's path from its own configuration.
	{name: "kms", variables: func(string) []variable { return nil }},
}

const (
	p11KitAddress = "P11_KIT_SERVER_ADDRESS" // the variable that directs p11-kit's PKCS #11 module to a server
	noToken       = "none"                   // the placeholder for VAULT_TOKEN where no token is checked
)

// vaultVariables returns the variables that direct Vault and OpenBao clients to address, and their marker variable.
func vaultVariables(address, token string) []variable {
	// VAULT_AGENT_ADDR is set because SOPS prefers it to the address stored in an encrypted file.
	return []variable{{"VAULT_ADDR", address}, {"VAULT_AGENT_ADDR", address}, {"BAO_ADDR", address},
		{"VAULT_TOKEN", token}, {vaultMarkerVar, address}}
}

// lookupProtocol finds a protocol by its name.
func lookupProtocol(name string) (protocol, bool) {
	i := slices.IndexFunc(protocols, func(p protocol) bool { return p.name == name })
	if i < 0 {
		return protocol{}, false
	}
	return protocols[i], true
}

// isRequested reports whether the user explicitly requested a protocol. --listen counts as a request for vault, and
// --ssh-authority as one for ssh.
func (o agentOptions) isRequested(protocol string) bool {
	byFlag := (protocol == "vault" && o.listen != "") || (protocol == "ssh" && o.sshAuthority != "")
	return byFlag || slices.Contains(o.protocols, protocol)
}

// allows reports whether --protocols is unset or includes protocol.
func (o agentOptions) allows(protocol string) bool {
	return o.protocols == nil || slices.Contains(o.protocols, protocol)
}

// missingProtocol returns the first protocol in --protocols that has no socket in sockets, or "" if there is none.
func (o agentOptions) missingProtocol(sockets []agentSocket) string {
	for _, name := range o.protocols {
		if !slices.ContainsFunc(sockets, func(s agentSocket) bool { return s.name == name }) {
			return name
		}
	}
	return ""
}

// checkProtocols rejects a --protocols value that is invalid or conflicts with another flag.
func (o agentOptions) checkProtocols() error {
	unknown := func(name string) bool { _, known := lookupProtocol(name); return !known }
	switch {
	case o.protocols == nil:
	case len(o.protocols) == 0 || slices.ContainsFunc(o.protocols, unknown):
		return usage.Errorf("--protocols %.200q: must be a comma-separated list of pkcs11, vault, ssh or kms",
			strings.Join(o.protocols, ","))
	case o.listen != "" && !o.allows("vault"):
		return usage.Errorf("--listen requires the vault protocol: add vault to --protocols")
	case o.sshAuthority != "" && !o.allows("ssh"):
		return usage.Errorf("--ssh-authority requires the ssh protocol: add ssh to --protocols")
	case o.kmsKey != "" && !o.allows("kms"):
		return usage.Errorf("--kms-key requires the kms protocol: add kms to --protocols")
	case o.stdio && slices.ContainsFunc(o.protocols, func(name string) bool { return name != "pkcs11" }):
		return usage.Errorf("--stdio supports only pkcs11: omit --protocols")
	case o.kmsKey == "" && o.isRequested("kms") && !o.env:
		// --env needs no key, because it only prints the variables of an agent that is already running.
		return usage.Errorf("the kms protocol requires --kms-key")
	}
	return nil
}
