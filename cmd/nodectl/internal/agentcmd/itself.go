package agentcmd

import (
	"errors"
	"os"
	"path/filepath"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

// checkNotItself returns an error if SSH_AUTH_SOCK is this agent's own socket, as it is in a shell
// that has the agent's variables. The agent would need its connection to the cluster in order to make it.
func checkNotItself(a *cli.App, o agentOptions) error {
	folder, err := agentFolder(a, o.dir)
	if err != nil || o.stdio || !o.allows("ssh") {
		return nil
	}
	own, asked := filepath.Join(folder, "ssh"), a.Getenv("SSH_AUTH_SOCK")
	ownFile, _ := os.Stat(own)
	askedFile, _ := os.Stat(asked)
	if filepath.Clean(asked) != own && !os.SameFile(ownFile, askedFile) {
		return nil
	}
	return cli.WithHint("start it with the SSH_AUTH_SOCK of the ssh-agent that has the client's key",
		errors.New("the key is in ssh-agent, but SSH_AUTH_SOCK is this agent's own socket"))
}
