// Package clustercmd is nodectl cluster.
package clustercmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/backupcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/diagnose"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// Command returns nodectl cluster.
func Command(a *cli.App) *cobra.Command {
	return cli.Noun("cluster", "the cluster and its members", clusterInit(a), clusterToken(a), clusterJoin(a),
		clusterMembers(a), clusterRemove(a), clusterLeave(a), clusterRotateKey(a), clusterReconnect(a), clusterStatus(a),
		diagnose.ClusterDiagnose(a), clusterRefresh(a), clusterAccept(a),
		backupcmd.BackupCommand(a), backupcmd.RestoreCommand(a), backupcmd.RecoverCommand(a), backupcmd.GoOnCommand(a), clusterUpgrade(a))
}

func clusterInit(a *cli.App) *cobra.Command {
	var operators []string
	var approvals int
	var dualControl bool
	var name, out string
	c := &cobra.Command{
		Use: "init --operator FILE.pub", Short: "make a cluster of one node, over that node's socket",
		Long: `Makes a new cluster of the node whose socket --addr names, with its first
operators. Writes the cluster file, which holds addresses, the node's fingerprint
and the operator set, but no secret. Operators and clients need a copy of it.`,
		Example: `  nodectl --addr unix:/run/keycustodian/socket cluster init --operator alice.pem.pub
  nodectl --addr unix:/run/keycustodian/socket cluster init --operator alice.pem.pub --operator bob.pem.pub --operator carol.pem.pub --approvals 2`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if len(operators) == 0 {
				return cli.Usage("cluster init wants --operator FILE.pub: somebody must approve")
			}
			request := api.InitRequest{Name: name, Approvals: max(approvals, 1), DualControl: dualControl}
			if err := cli.CheckName(name); err != nil {
				return err
			}
			var err error
			if request.Operators, err = ceremonycmd.ReadOperators(ctx, a, operators); err != nil {
				return err
			}
			set := ceremonycmd.MakeSet(dkek.ClusterID{}, 1, request.Approvals, request.Operators)
			if err := set.Validate(); err != nil {
				return &cli.UsageError{Cause: err}
			}
			if out == "" {
				out = a.ClusterPath()
			}
			if _, err := os.Lstat(out); !errors.Is(err, fs.ErrNotExist) {
				return cli.Hint("name another file with --out, or move it away", fmt.Errorf("%s is there already: it belongs to a cluster", out))
			}
			if dualControl {
				ceremonycmd.WarnOfOneApproval(a, request.Approvals)
			}
			return beginCluster(ctx, a, request, out)
		},
	}
	c.Flags().StringArrayVar(&operators, "operator", nil, "`FILE.pub` of an operator; again for more")
	c.Flags().IntVar(&approvals, "approvals", 1, "how `MANY` operators must approve a ceremony")
	c.Flags().BoolVar(&dualControl, "dual-control", false, "let as many operators approve what gives rights or destroys: see operator policy")
	c.Flags().StringVar(&name, "name", "keycustodian", "`NAME` of the cluster")
	c.Flags().StringVar(&out, "out", "", "`FILE` of the cluster file; else the one of --cluster")
	return c
}

func beginCluster(ctx context.Context, a *cli.App, request api.InitRequest, out string) error {
	if err := os.MkdirAll(filepath.Dir(out), 0o700); err != nil {
		return err
	}
	var made api.InitResponse
	if err := askSocket(ctx, a, api.ClusterInit, request, &made); err != nil {
		return err
	}
	id, err := ceremonycmd.ParseClusterID(made.Cluster.ID)
	if err != nil {
		return err
	}
	// Pin the operators that were typed here, not those that the node returned.
	set := ceremonycmd.MakeSet(id, 1, request.Approvals, request.Operators)
	if digest := set.Digest().String(); digest != made.Operators.Digest {
		return cli.Hint("do not use this cluster", fmt.Errorf("the node pinned other operators than were given"))
	}
	wire := ceremonycmd.SetToWire(set)
	file := &client.ClusterFile{Format: client.ClusterFormat, Cluster: made.Cluster, Operators: &wire}
	if err := file.Write(out); err != nil {
		return err
	}
	if made.Before {
		a.Say("the node was in cluster %s (%s) already, and nothing was changed there; wrote %s: give operators and clients a copy",
			made.Cluster.ID, made.Cluster.Name, out)
	} else {
		a.Say("made cluster %s (%s); wrote %s: give operators and clients a copy", made.Cluster.ID, made.Cluster.Name, out)
	}
	if len(made.Cluster.Members) <= 1 || !made.Before {
		a.Say("next: nodectl cluster token, and on each other node nodectl cluster join; then nodectl dkek create")
	}
	made.Before = false // a repeated command prints the same result, also as JSON
	return a.Show(made, func(w io.Writer) { cli.Row(w, made.Cluster.ID) })
}

// askSocket sends one request to a node over its own socket.
func askSocket(ctx context.Context, a *cli.App, name string, request, response any) error {
	socket, err := a.Socket()
	if err != nil {
		return err
	}
	defer socket.Close()
	defer a.Busy(cli.Doing(name))()
	_, err = socket.Do(ctx, name, request, response)
	return err
}

func clusterJoin(a *cli.App) *cobra.Command {
	var file string
	c := &cobra.Command{
		Use: "join --token-file FILE", Short: "make a node join a cluster, over that node's socket",
		Long: `Makes the node whose socket --addr names join a cluster with a token. A token is a
secret until it is used, and other users of the machine can see arguments: prefer
--token-file (- is stdin).

It prints the fingerprint of the node's key. Give that to the operators, who compare
it before they run nodectl cluster accept.`,
		Example: `  nodectl cluster token > token
  nodectl --addr unix:/run/keycustodian/socket cluster join --token-file token`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if (file == "") == (len(args) == 0) {
				return cli.Usage("cluster join wants a token: --token-file FILE, or the token itself")
			}
			var text string
			if file != "" {
				content, err := a.ReadText(ctx, file, 4096, "that is no join token: give the file with what nodectl cluster token printed")
				if err != nil {
					return cli.SecretFileError("--token-file", err, secret.ShownKeyPath)
				}
				text = string(content)
			} else {
				text = args[0]
			}
			if _, err := api.ParseJoinToken(text); err != nil {
				if file != "" {
					err = fmt.Errorf("%s: %w", file, err)
				}
				return cli.Hint("copy it whole, or make another with nodectl cluster token", err)
			}
			var joined api.JoinResponse
			if err := askSocket(ctx, a, api.ClusterJoin, api.JoinRequest{Token: text}, &joined); err != nil {
				for _, code := range []api.Code{api.CodeNotFound, api.CodeNotAllowed, api.CodeExpired} {
					err = cli.RefusedWith(code, "a token works once, and until it expires: ask an operator for another, nodectl cluster token", err)
				}
				return err
			}
			sayOwnKey(ctx, a)
			if joined.Before {
				a.Say("node %s was a member of cluster %s already, and used no token", joined.Node, joined.Cluster.ID)
				return a.Show(joined, func(w io.Writer) { cli.Row(w, joined.Node) })
			}
			a.Say("node %s joined cluster %s. next: nodectl dkek create; if there is a DKEK already, "+
				"nodectl dkek reshare gives the node a share, and nodectl device replace fills its device", joined.Node, joined.Cluster.ID)
			a.Say("if the cluster has keys, make a backup now (nodectl cluster backup): this node cannot restore earlier ones")
			return a.Show(joined, func(w io.Writer) { cli.Row(w, joined.Node) })
		},
	}
	c.Flags().StringVar(&file, "token-file", "", "`FILE` with the token; - is stdin")
	return c
}

func clusterMembers(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "members", Short: "list the members", Args: cobra.NoArgs,
		Example: `  nodectl --addr unix:/run/keycustodian/socket cluster members`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var list api.Members
			if err := a.Ask(ctx, api.MemberList, nil, &list); err != nil {
				return err
			}
			return a.Show(list, func(w io.Writer) { ShowMembers(w, list.Members) })
		},
	}
}

func ShowMembers(w io.Writer, members []api.Member) {
	cli.Head(w, "NAME", cli.Column{Name: "ID", ID: true, Optional: 1}, "ADDRESS", cli.Column{Name: "SUFFRAGE", Plain: "ROLE"}, "STATE",
		"REACHABLE", cli.Column{Name: "FINGERPRINT", ID: true, Optional: 2})
	for _, m := range members {
		suffrage := m.Suffrage
		if m.Leader {
			suffrage = "leader"
		}
		cli.Row(w, m.Name, m.ID, m.Address, suffrage, m.State, cli.YesNo(m.Reachable), m.Fingerprint)
	}
}

func clusterRemove(a *cli.App) *cobra.Command {
	var acceptLoss bool
	c := &cobra.Command{
		Use: "remove NODE", Short: "remove a member for ever", Args: cobra.ExactArgs(1),
		Long: `Removes a member. Its connections are cut, its ID is never used again, and its
share is worthless after the next reshare. Refused where fewer holders than the
threshold would remain. A member that answers is also not removed where the others
that answer would be no majority of the voters.

No holder is removed, whether it runs or not, unless enough others answer with a
readable share. --accept-loss overrides that, and then it may be impossible to fill
any device again. Under dual control, other operators must approve it.

Its device still has the DKEK, and no reshare changes that. The status warns of it
until nodectl device retire says that it was wiped, or is lost.

Afterwards every other operator runs nodectl cluster refresh. Until then their
cluster files have the member, and they can approve nothing.

NODE is the whole name, or at least 4 characters of the ID: a script that removes
node-1 a second time must not remove node-10.`,
		Example: "  nodectl cluster remove node-2",
		RunE: func(c *cobra.Command, args []string) error {
			return a.InSession(c, func(ctx context.Context, s *cli.Session) error {
				m, err := s.MemberForGood(ctx, args[0])
				if err != nil {
					return err
				}
				what := fmt.Sprintf("member %s (%s) is removed for ever, with its share", m.Name, m.ID)
				if acceptLoss {
					what += ", even if the DKEK cannot be put together without it"
				}
				if err := a.Confirm(ctx, what); err != nil {
					return err
				}
				var ack api.Ack
				if err := s.Call(ctx, api.MemberRemove, api.MemberRemoveRequest{Node: m.ID, AcceptLoss: acceptLoss}, &ack); err != nil {
					return err
				}
				dropped(ctx, s)
				devicecmd.SayRemoved(ctx, s, m)
				return a.Done(ack, "removed %s; if nodectl dkek status still names it as a holder, nodectl dkek reshare makes its share worthless, "+
					"but not its device. The other operators run nodectl cluster refresh before they approve anything", m.Name)
			})
		},
	}
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
	c.Flags().BoolVar(&acceptLoss, "accept-loss", false, "remove it even if too few good shares remain")
	return ceremonycmd.Guarded(a, c)
}

func clusterRotateKey(a *cli.App) *cobra.Command {
	var node string
	c := &cobra.Command{
		Use: "rotate-key", Short: "give a node a new key, over that node's socket", Args: cobra.NoArgs,
		Long: `Gives the node whose socket --addr names a new key pair, by which others recognise
it and with which it signs. Its ID, share and device stay. The other members
refuse the former key as soon as they hear of the change, which closes the node's
connections once. The node keeps the former key until every member knows the new
one, and cannot rotate again before that. Refused while a ceremony involves the
node.

Join tokens that name the former fingerprint are out of date: make new ones.
Clients and cluster files follow a node from a former key to its new one, also
after several rotations. Rotate one node at a time.`,
		Example: `  nodectl --addr unix:/run/keycustodian/socket cluster rotate-key`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var rotated api.RotateNodeKeyResponse
			if err := askSocket(ctx, a, api.ClusterRotate, api.RotateNodeKeyRequest{Node: node}, &rotated); err != nil {
				return err
			}
			return a.Show(rotated, func(w io.Writer) { cli.Row(w, rotated.Fingerprint) })
		},
	}
	c.Flags().StringVar(&node, "node", "", "`NODE` that must be the one behind the socket")
	return c
}

func clusterLeave(a *cli.App) *cobra.Command {
	var node string
	c := &cobra.Command{
		Use: "leave --node NODE", Short: "ask a running member to leave for ever", Args: cobra.NoArgs,
		Long: `Asks a running member to leave the cluster for ever, with its share. Refused, like
cluster remove, where the others that answer could not do without it. NODE is its
whole name, or at least 4 characters of its ID.`,
		Example: "  nodectl cluster leave --node node-4",
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			s, err := a.Connect(ctx)
			if err != nil {
				return err
			}
			m, err := s.MemberForGood(ctx, node)
			others := otherAddresses(s.Members(), m)
			s.End(ctx)
			if err != nil {
				return err
			}
			if err := a.Confirm(ctx, fmt.Sprintf("member %s (%s) leaves for ever, with its share", m.Name, m.ID)); err != nil {
				return err
			}
			only := *a // the request is for that node alone
			only.Addr = m.Address
			var ack api.Ack
			var doubtful *client.OutcomeUnknownError
			left := only.Ask(ctx, api.MemberLeave, api.MemberLeaveRequest{Node: m.ID}, &ack)
			if left != nil && !errors.As(left, &doubtful) {
				return left
			}
			// The others may have cut its connections before it learnt that it had left.
			only.Addr = others
			if s, err = only.Connect(ctx); err != nil {
				return errors.Join(left, err)
			}
			defer s.Close()
			dropped(ctx, s)
			if left != nil && slices.Contains(s.Members(), m) {
				return left
			}
			devicecmd.SayRemoved(ctx, s, m)
			return a.Done(ack, "%s has left", m.Name)
		},
	}
	c.Flags().StringVar(&node, "node", "", "`NODE` that leaves")
	c.MarkFlagRequired("node")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
	return c
}

// otherAddresses returns the addresses of all members except but, with commas between them.
func otherAddresses(members []api.Endpoint, but api.Endpoint) string {
	var addresses []string
	for _, m := range members {
		if m.ID != but.ID {
			addresses = append(addresses, m.Address)
		}
	}
	return strings.Join(addresses, ",")
}

// dropped removes a member from the cluster file after this command has removed it from the
// cluster. If that fails, the command still succeeds.
func dropped(ctx context.Context, s *cli.Session) {
	s.App.Trusting = true
	if err := s.Freshen(ctx); err != nil {
		s.App.Say("note: the cluster file was not refreshed: %s", api.Plain(err.Error()))
	}
}

func clusterRefresh(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "refresh", Short: "bring the cluster file up to date, and say what changed", Args: cobra.NoArgs,
		Example: `  nodectl --cluster cluster.json cluster refresh`,
		Long: `Updates the members' addresses and keys in the cluster file from the cluster. It
names the members that came and went: compare them with what you know. Other
commands refresh the file too, but an operator's file loses a member only here, or
by your own cluster remove and cluster leave.

If only one node answers, this command takes its word. With --addr it asks only
those addresses.`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			s, err := a.Connect(ctx)
			if err != nil {
				return err
			}
			defer s.Close()
			if s.File == nil {
				return cli.Usage("there is no cluster file to refresh")
			}
			before := s.File.Cluster.Members
			a.Trusting = true
			if err := s.Freshen(ctx); err != nil {
				return err
			}
			_, gone := cli.MemberChanges(before, s.File.Cluster.Members)
			for _, text := range gone {
				a.Say("gone from the cluster file: %s", text)
			}
			a.SayNew(a.NewMembers(s.File))
			return a.Show(s.File.Cluster, func(w io.Writer) {
				for _, m := range s.File.Cluster.Members {
					cli.Row(w, m.Name, m.ID, m.Address, m.Fingerprint)
				}
			})
		},
	}
}

func clusterToken(a *cli.App) *cobra.Command {
	var expires time.Duration
	var name, via string
	c := &cobra.Command{
		Use: "token", Short: "make a join token for one node (or list, remove)",
		Long: `Makes a random secret and prints it in a token. The cluster only gets a
fingerprint of the key that follows from it: no node sees the secret before it is
used. The operator set in the token is the one that you have pinned.`,
		Example: `  nodectl cluster token --expires 1h > token`,
		Args:    cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if expires < time.Minute || expires > fsm.MaxTokenTime {
				return cli.Usage("--expires is between 1 minute and %s", words.Duration(fsm.MaxTokenTime))
			}
			if name != "" {
				if err := cli.CheckName(name); err != nil {
					return err
				}
			}
			return makeToken(ctx, a, api.TokenCreateRequest{Name: name, ExpiresSeconds: int64(expires / time.Second)}, via)
		},
	}
	cli.SecondsVar(c.Flags(), &expires, "expires", time.Hour, "the token works for `DURATION`")
	c.Flags().StringVar(&name, "name", "", "`NAME` for the list of tokens")
	c.Flags().StringVar(&via, "via", "", "`NODE` that lets the new node join; else the first in the cluster file that answers")
	c.AddCommand(tokenList(a), tokenRemove(a))
	return ceremonycmd.Guarded(a, c)
}
