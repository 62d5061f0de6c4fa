package dkekcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/describe"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

func dkekImport(a *cli.App) *cobra.Command {
	var request api.ImportDKEKRequest
	var where []string
	var passwords passwordFlags
	var people keeperFlags
	var f ceremonycmd.CeremonyFlags
	c := &cobra.Command{
		Use:   "import (--at NODE=COUNT... | FILE.pbe... | --escrow FILE)",
		Short: "take over a DKEK that exists, from all its share files or from people's shares",
		Long: `Makes the DKEK of existing SmartCard-HSMs the cluster's DKEK, instead of dkek
create. It needs all the share files (.pbe) of that DKEK, and takes two steps:

With --at it opens the ceremony, as an operator, and says how many of the files
will be typed in at which node. Give the check value (KCV) of the cards: nothing
else shows that a file is missing or belongs to another DKEK.

With FILES, run it on each of those nodes, over its socket, when operators have
approved. It asks for the password of each file, decrypts the file (up to half a
minute each), and gives the shares to the node, which deals them to all holders at
once. Then it waits for the end and shows the KCV. Somebody who controls a machine
on which all files are typed in can learn the DKEK: let several people type them,
each on a machine of their own.

Nobody has the password of a file that was made with sc-hsm-tool
--pwd-shares-threshold: each custodian has a part of it. Say with --password-parts
how many custodians it takes. The command asks each for the prime, the share ID and
the share value that sc-hsm-tool showed them. If these three lines are in files,
name the file of each custodian with --password-source.

With --escrow a person gives a share of an escrow (nodectl dkek escrow) instead of
a .pbe file. As many people take part as the escrow's threshold says, and --with
names all of them. Open the import for exactly as many files, with the --kcv of
the escrow. The age key stays in this process; the node gets only the decrypted
share.`,
		Example: `  nodectl dkek import --at node-1=2 --at node-2 --kcv 1AA7FB4A1C9B1F44 --reason "the cards of 2023"
  nodectl --addr unix:/run/keycustodian/socket dkek import share-1.pbe share-2.pbe
  nodectl --addr unix:/run/keycustodian/socket dkek import share.pbe --password-parts 2
  nodectl --addr unix:/run/keycustodian/socket dkek import --escrow alice.escrow --identity alice.key --with alice,bob`,
		RunE: func(c *cobra.Command, files []string) error {
			switch {
			case len(people.files) > 0 && (len(where)+len(files) > 0 || passwords.given()):
				return cli.Usage("give --escrow alone: open the import with --at first, and type in .pbe files in another run")
			case len(people.files) > 0:
				return typeEscrow(a, c, fsm.CeremonyCreate, people)
			case people.given():
				return cli.Usage("--identity and --with belong to --escrow FILE")
			case len(where) == 0 && len(files) == 0:
				return cli.Usage("give --at NODE=COUNT to open the import, or the share files to type them in")
			case len(where) > 0 && len(files) > 0:
				return cli.Usage("open the import with --at first; type in the share files on the nodes when it is approved")
			case len(files) > 0:
				return typeShares(a, c, fsm.CeremonyCreate, files, passwords)
			case len(passwords.parts) > 0:
				return cli.Usage("--password-parts is for share files: name them")
			}
			request.CeremonyTerms = f.Terms()
			_, err := dkek.ParseKCV(request.KCV)
			if request.KCV != "" && err != nil {
				return cli.Usage("--kcv: %v", err)
			}
			if request.At, err = typedAt(where); err != nil {
				return err
			}
			if request.KCV == "" {
				a.Say("note: without --kcv nothing shows that a share file is missing or belongs to another DKEK: compare the KCV at the end")
			}
			return ceremonycmd.RunCeremony(a, c, f, (*operator.Operator).ImportDKEK, request)
		},
	}
	c.Flags().StringArrayVar(&where, "at", nil, "`NODE=COUNT`: a node at which share files are typed in, and how many (1); again for more")
	c.Flags().StringVar(&request.KCV, "kcv", "",
		"the check value that the DKEK must have, 16 `HEX` digits, as nodectl device info --pin-source shows it of a card")
	c.Flags().IntVar(&request.Threshold, "threshold", 0, "how `MANY` holders it takes; 0 is the majority")
	passwords.add(c)
	people.add(c)
	f.Add(c)
	return c
}

// typedAt reads --at: it returns how many share files are typed in at each member.
func typedAt(where []string) (parts []api.ImportPart, err error) {
	for _, text := range where {
		name, count, found := strings.Cut(text, "=")
		n, err := strconv.Atoi(cmp.Or(count, "1"))
		if err != nil || found && count == "" || n < 1 || n > fsm.MaxShareFiles {
			return nil, cli.Usage("--at %.80q: want NODE=COUNT, of 1 to %d files", text, fsm.MaxShareFiles)
		}
		parts = append(parts, api.ImportPart{Node: name, Files: n})
	}
	return parts, nil
}

// typeShares decrypts share files and gives their content to the node, for the import (a
// create) or the reshare that is open. The node takes parts of dkek.Size bytes, whose XOR with
// the parts typed in at other nodes is the DKEK. It does not care where they come from: only
// openShareFile knows the format of .pbe files.
func typeShares(a *cli.App, c *cobra.Command, kind fsm.CeremonyKind, files []string, passwords passwordFlags) error {
	sources, err := passwords.perFile(len(files))
	if err != nil {
		return err
	}
	ctx, cancel := a.Context(c)
	defer cancel()
	contents, err := readShareFiles(ctx, files)
	if err != nil {
		return err
	}
	return enterShares(ctx, a, kind, len(files), func(ctx context.Context, _ *fsm.Open) ([]*secret.Bytes, error) {
		return openShares(ctx, a, files, contents, sources)
	})
}

// enterShares gives count shares to the node that waits for them, and then waits for the end of
// the ceremony. It calls open once the node has confirmed that it waits; open may refuse the
// ceremony. enterShares wipes the shares that open returns, after an error too.
func enterShares(ctx context.Context, a *cli.App, kind fsm.CeremonyKind, count int,
	open func(ctx context.Context, o *fsm.Open) ([]*secret.Bytes, error)) error {
	socket, err := a.Socket()
	if err != nil {
		return err
	}
	s := &cli.Session{Client: socket, App: a}
	defer s.Close()
	o, err := awaited(ctx, s, kind, count)
	if err != nil {
		return err
	}
	shares, err := open(ctx, o)
	defer func() {
		for _, share := range shares {
			share.Wipe()
		}
	}()
	if err != nil {
		return err
	}
	body := make([]byte, 0, len(shares)*dkek.Size)
	defer secret.Wipe(body[:cap(body)])
	for _, share := range shares {
		share.With(func(p []byte) { body = append(body, p...) })
	}
	var entered api.Ceremony
	done := a.Busy(describe.Doing(api.SecretShares))
	_, err = socket.Enter(ctx, api.SecretShares, &entered, body)
	done()
	if errors.Is(err, &api.Error{Code: api.CodeExists}) { // an interrupted run has given them
		a.Say("the node has its shares from an earlier run; waiting for those that are typed in at other nodes")
		entered, err = ceremonycmd.FindCeremony(ctx, s, o.Ceremony.String())
	} else if err == nil {
		a.Say("the node has dealt its shares; waiting for those that are typed in at other nodes")
	}
	if err != nil {
		return err
	}
	if entered, err = s.Operator().WaitFor(ctx, entered, api.CeremonyDone); err != nil {
		return err
	}
	var d api.DKEK
	if err := s.Call(ctx, api.DKEKStatus, nil, &d); err != nil {
		return err
	}
	return a.Show(d, func(w io.Writer) { cli.Row(w, "KCV", d.KCV) })
}

// awaited checks that the node waits for count shares in a ceremony of this kind, before time
// is spent on decrypting them.
func awaited(ctx context.Context, s *cli.Session, kind fsm.CeremonyKind, count int) (*fsm.Open, error) {
	what, command := "import", "import"
	if kind == fsm.CeremonyReshare {
		what, command = "reshare from share files", "reshare"
	}
	list, err := ceremonies(ctx, s, api.CeremonyListQuery{Open: true})
	if err != nil {
		return nil, err
	}
	for _, c := range list {
		if c.Kind != kind.String() || c.Outcome != "" {
			continue
		}
		answer, err := s.Do(ctx, api.CeremonyShow, api.CeremonyQuery{ID: c.ID}, &c)
		if err != nil {
			return nil, err
		}
		o, err := fsm.ParseOpen(c.Open)
		if err != nil || len(o.Files) == 0 {
			continue
		}
		i := slices.IndexFunc(o.Plan.Dealers, func(d dkek.Holder) bool { return d.Node.String() == answer.Node })
		switch {
		case i < 0:
			return nil, cli.Hint("nodectl ceremony show "+c.ID+" shows which nodes do",
				fmt.Errorf("the %s that is open wants no share files at this node", what))
		case c.State == api.CeremonyOpen:
			return nil, notApproved(c, "the "+what)
		case o.Files[i] != count:
			return nil, cli.Hint("give all share files of this node at once",
				fmt.Errorf("got %s, but %s approved for this node", words.Count(count, "share file"), words.Count(o.Files[i], "was", "were")))
		}
		return o, nil
	}
	return nil, cli.Hint("an operator opens one first: nodectl dkek "+command+" --at NODE=COUNT; nodectl dkek status shows whether it is already done",
		fmt.Errorf("no %s is open", what))
}
