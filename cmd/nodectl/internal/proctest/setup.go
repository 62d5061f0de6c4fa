package proctest

import (
	"context"
	"errors"
	"fmt"
	"strings"
)

// Prepare runs node setup for a node that runs already, and returns its code. Operators are given by their files.
func (p *Cluster) Prepare(n *Node, operators ...string) string {
	p.T.Helper()
	args := []string{"node", "setup", "--config", n.Config()}
	for _, file := range operators {
		args = append(args, "--operator", file)
	}
	return strings.TrimSpace(p.Nodectl(nil, args...))
}

// SetUpWithFiles runs each operator's cluster setup or cluster restore, and dkek enter with these arguments as soon as
// the node takes them. It returns what the operators were told.
func (p *Cluster) SetUpWithFiles(n *Node, files []string, commands ...[]string) string {
	p.T.Helper()
	ended, told := make(chan error, len(commands)), make([]string, len(commands))
	for i, args := range commands {
		go func() {
			args := append([]string{"--timeout", SettleTime.String()}, args...)
			code, printed, said := p.Try(nil, args...)
			if code != 0 && strings.Contains(said, "again to join that plan") { // another operator was faster
				code, printed, said = p.Try(nil, args...)
			}
			if told[i] = said + printed; code != 0 {
				ended <- fmt.Errorf("nodectl %s: exit %d\n%s", strings.Join(args, " "), code, told[i])
			} else {
				ended <- nil
			}
		}()
	}
	p.Eventually(n.Name+" takes the files", func(context.Context) error {
		if code, _, said := p.Try(n, append([]string{"dkek", "enter"}, files...)...); code == 2 {
			p.T.Fatal(said)
		} else if code != 0 && len(ended) == 0 {
			return errors.New(said)
		}
		return nil
	})
	for range commands {
		if err := <-ended; err != nil {
			p.T.Fatal(err)
		}
	}
	return strings.Join(told, "")
}
