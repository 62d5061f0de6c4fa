package dkekcmd

import (
	"context"
	"io"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/personcmd"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

func dkekEscrow(a *cli.App) *cobra.Command {
	var request api.EscrowRequest
	var people []string
	var ceremonyFlags ceremonycmd.CeremonyFlags
	c := &cobra.Command{
		Use:   "escrow ([FILE.person...] [--person NAME=RECIPIENT...] --threshold MANY | FOLDER)",
		Short: "give people shares of the DKEK, each in a file encrypted to that person's age key",
		Long: `Splits the DKEK among people: any MANY of them, each with their file and age key, can
reconstruct the DKEK, and fewer learn nothing. That takes two steps:

With --person it opens the ceremony, as an operator. It says who gets a share, and
the age recipient to which that is encrypted: age-keygen makes a key, which the
person keeps, and prints the recipient, age1... After @ it says at which holder's
node the file is written, else at the node that answers. A file from nodectl
person new can take the place of a --person.

With FOLDER, run it on each of these nodes, over its socket, when operators have
approved. It writes that node's files, NAME.escrow, which no node can open. Give
each file to its person, who checks it with nodectl dkek check.

nodectl dkek import --escrow brings the DKEK into a new cluster. Anybody who has
MANY of the files and their age keys has every key, for ever: a reshare does not
change that.`,
		Example: `  nodectl dkek escrow --threshold 2 alice.person bob.person carol.person
  nodectl dkek escrow --threshold 2 --person alice=age1... --person bob=age1... --person carol=age1...@node-2
  nodectl --addr unix:/run/keycustodian/socket dkek escrow /media/usb`,
		Args: cobra.ArbitraryArgs,
		RunE: func(c *cobra.Command, args []string) error {
			// The second step takes only a directory. Any other arguments open the ceremony.
			if len(args) == 1 && len(people) == 0 && request.Threshold == 0 {
				return writeEscrowFiles(a, c, args[0])
			}
			for _, path := range args {
				if filepath.Ext(path) != ".person" {
					return cli.UsageErrorf("open the escrow with --person first, or with files NAME.person; " +
						"write the files on the nodes when it is approved")
				}
				p, err := personcmd.Read(c.Context(), a, path)
				if err != nil {
					return err
				}
				people = append(people, p.Name+"="+p.Recipient)
			}
			if err := parsePersonFlags(&request, people); err != nil {
				return err
			}
			request.CeremonyTerms = ceremonyFlags.Terms()
			return ceremonycmd.RunCeremony(a, c, ceremonyFlags, (*operator.Operator).Escrow, request)
		},
	}
	c.Flags().StringArrayVar(&people, "person", nil,
		"`NAME=RECIPIENT[@NODE]`: who gets a share, and the age recipient; repeatable")
	c.Flags().IntVar(&request.Threshold, "threshold", 0,
		"how `MANY` of the people can reconstruct the DKEK, 2 at least")
	ceremonyFlags.Register(c)
	return c
}

// parsePersonFlags validates the threshold and the values of --person, and adds the people to request.
func parsePersonFlags(request *api.EscrowRequest, people []string) error {
	if len(people) < 2 || len(people) > dkek.MaxHolders {
		return cli.UsageErrorf("give --person NAME=RECIPIENT for 2 to %d people to open the escrow, "+
			"or the folder to write its files into", dkek.MaxHolders)
	}
	if request.Threshold < 2 || request.Threshold > len(people) {
		return cli.UsageErrorf("--threshold says how many of the %d people it takes: 2 to %[1]d", len(people))
	}

	// Errors identify a value by its position, because the user may have passed a secret key as the recipient.
	for i, text := range people {
		name, rest, found := strings.Cut(text, "=")
		recipient, node, hasNode := strings.Cut(rest, "@")
		if !found || (hasNode && node == "") {
			return cli.UsageErrorf("--person, number %d: want NAME=RECIPIENT or NAME=RECIPIENT@NODE", i+1)
		}
		if err := escrow.CheckRecipient(dkek.Person{Name: name, Recipient: recipient}); err != nil {
			return cli.UsageErrorf("--person, number %d: %v", i+1, err)
		}
		request.People = append(request.People, api.EscrowPerson{Name: name, Recipient: recipient, Node: node})
	}
	return nil
}

// writeEscrowFiles writes to dir the files that an approved escrow assigns to the local node, and lists them.
func writeEscrowFiles(a *cli.App, c *cobra.Command, dir string) error {
	type file struct {
		Person string `json:"person"`
		File   string `json:"file"`
	}
	return withSocketSession(a, c, func(ctx context.Context, s *cli.Session) error {
		ceremony, paths, err := s.Operator().WriteEscrowFiles(ctx, dir)
		if err != nil {
			return err
		}
		files := []file{}
		for _, path := range paths {
			files = append(files, file{strings.TrimSuffix(filepath.Base(path), ".escrow"), path})
		}
		return a.PrintResult(struct {
			Ceremony string `json:"ceremony"`
			Files    []file `json:"files"`
		}{ceremony.ID, files}, func(w io.Writer) {
			for _, f := range files {
				cli.Row(w, f.Person, f.File)
			}
		})
	})
}

// withSocketSession calls fn with a session on the local node's Unix socket.
func withSocketSession(a *cli.App, c *cobra.Command, fn func(context.Context, *cli.Session) error) error {
	ctx, cancel := a.Context(c)
	defer cancel()
	socket, err := a.SocketClient()
	if err != nil {
		return err
	}
	s := &cli.Session{Client: socket, App: a}
	defer s.Close()
	return fn(ctx, s)
}
