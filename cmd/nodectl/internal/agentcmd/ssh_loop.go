package agentcmd

import (
	"errors"
	"os"
	"path/filepath"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

// checkSSHAgentLoop returns an error if SSH_AUTH_SOCK is this agent's own socket, as it is in a shell that has the
// agent's variables. The error matters only if the client's key is in ssh-agent: to connect to the cluster, the agent
// would then request a signature from itself, which requires that same connection.
func checkSSHAgentLoop(a *cli.App, o agentOptions) error {
	dir, err := resolveSocketDir(a, o.dir)
	if err != nil || o.stdio || !o.allows("ssh") {
		return nil
	}
	own, authSock := filepath.Join(dir, "ssh"), a.Getenv("SSH_AUTH_SOCK")
	ownFile, _ := os.Stat(own)
	authSockFile, _ := os.Stat(authSock)
	if filepath.Clean(authSock) != own && !os.SameFile(ownFile, authSockFile) {
		return nil
	}
	return cli.WithHint("set SSH_AUTH_SOCK to the socket of the ssh-agent that holds the client's key",
		errors.New("the client's key is in ssh-agent, but SSH_AUTH_SOCK points to nodectl agent's own socket"))
}
