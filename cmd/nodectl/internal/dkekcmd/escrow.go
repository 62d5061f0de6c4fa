package dkekcmd

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

func dkekEscrow(a *cli.App) *cobra.Command {
	var request api.EscrowRequest
	var people []string
	ceremonyFlags := approvecmd.CeremonyFlags{NeedsFiles: true}
	c := &cobra.Command{
		Use:   "escrow ([FILE.person...] [--person NAME=RECIPIENT...] --threshold NUMBER | DIR)",
		Short: "split the DKEK among people, in files encrypted to their escrow keys",
		Long: `Splits the DKEK among people. Any NUMBER of them can reconstruct the DKEK with their
files and escrow keys, and fewer learn nothing. This takes two steps.

First, as an operator, open the ceremony. For each person, pass the .person file from
nodectl person new, or --person NAME=RECIPIENT. RECIPIENT is the public key (age1...)
that age-keygen prints when it generates the person's escrow key. Append @NODE to
choose the holder that writes the file. The default is the node that receives the
request. A sole operator can pass a single person, and omit --threshold. If the policy
requires only one approval, two people can choose --threshold 1.

Once the ceremony is approved, run the command with DIR on each of those nodes,
through its Unix socket. It writes that node's files, which no node can decrypt. Each
is named NAME-KCV-SHARING.escrow, after its owner, its DKEK and its sharing ID. Give
each file to its owner, who verifies it with nodectl dkek check.

nodectl cluster setup --escrow imports the DKEK into a new cluster. Anyone who has
NUMBER of the files and their escrow keys can decrypt every key. The files never
expire, and a reshare does not invalidate them.`,
		Example: `  nodectl dkek escrow --threshold 2 alice.person bob.person carol.person
  nodectl dkek escrow --threshold 2 --person alice=age1... --person bob=age1... \
    --person carol=age1...@node-2
  nodectl dkek escrow /media/usb`,
		Args: cobra.ArbitraryArgs,
		RunE: func(c *cobra.Command, args []string) error {
			// The second step takes only a directory. Any other arguments open the ceremony.
			if len(args) == 1 && len(people) == 0 && request.Threshold == 0 && !isPersonFile(args[0]) {
				return writeEscrowFiles(a, c, args[0])
			}
			for i, path := range args {
				if filepath.Ext(path) != ".person" {
					return usage.Errorf("argument %d must be a NAME.person file. To write escrow files to a "+
						"directory, open the escrow with --person first. After approval, "+
						"run nodectl dkek escrow DIR on the nodes, without --person or --threshold", i+1)
				}
				p, err := a.ReadPerson(c.Context(), path)
				if err != nil {
					return err
				}
				people = append(people, p.Name+"="+p.Recipient)
			}
			if err := parsePersonFlags(&request, people); err != nil {
				return err
			}
			request.CeremonyTerms = ceremonyFlags.Terms()
			return approvecmd.RunCeremony(a, c, ceremonyFlags, (*operator.Operator).Escrow, request)
		},
	}
	c.Flags().StringArrayVar(&people, "person", nil,
		"`NAME=RECIPIENT[@NODE]`: a person who receives a share, and their public escrow key (age1...); repeatable")
	c.Flags().IntVar(&request.Threshold, "threshold", 0,
		"`NUMBER` of people required to reconstruct the DKEK; at least 2, unless one approval is enough")
	ceremonyFlags.Register(c)
	return c
}

// isPersonFile reports whether path is an existing NAME.person file. A directory may have such a name too.
func isPersonFile(path string) bool {
	info, err := os.Stat(path)
	return err == nil && !info.IsDir() && filepath.Ext(path) == ".person"
}

// parsePersonFlags validates the threshold and the values of --person, and adds the people to request.
func parsePersonFlags(request *api.EscrowRequest, people []string) error {
	switch {
	case len(people) == 1 && (request.Threshold == 0 || request.Threshold == 1):
		request.Threshold = 1 // the nodes accept this only from a sole operator
	case len(people) < 2 || len(people) > dkek.MaxHolders:
		return usage.Errorf("specify --person NAME=RECIPIENT for 2 to %d people to open the escrow (got %d). "+
			"A sole operator can instead specify one person, without --threshold. "+
			"To write the files of an approved escrow, pass only a directory", dkek.MaxHolders, len(people))
	case len(people) == 2 && request.Threshold == 1: // the nodes accept this only if one approval is enough
	case request.Threshold < 2 || request.Threshold > len(people):
		return usage.Errorf("--threshold must be between 2 and %d, the number of people", len(people))
	}

	// Errors identify a value by its position, because the user may have passed a secret key as the recipient.
	for i, text := range people {
		name, rest, found := strings.Cut(text, "=")
		recipient, node, hasNode := strings.Cut(rest, "@")
		if !found || (hasNode && node == "") {
			return usage.Errorf("invalid --person number %d: must be NAME=RECIPIENT or NAME=RECIPIENT@NODE", i+1)
		}
		if err := escrow.CheckRecipient(dkek.Person{Name: name, Recipient: recipient}); err != nil {
			return usage.Errorf("invalid --person number %d: %v", i+1, err)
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
	kinds := []fsm.CeremonyKind{fsm.CeremonyEscrow}
	return withSocketSession(a, c, kinds, func(ctx context.Context, s *cli.Session) error {
		ceremony, paths, err := s.Operator().WriteEscrowFiles(ctx, dir)
		if err != nil {
			return err
		}
		a.WarnOfExposedEscrowKeys(dir)
		files := []file{}
		for _, path := range paths {
			fields := strings.Split(filepath.Base(path), "-") // NAME-KCV-SHARING.escrow, where NAME may have hyphens
			files = append(files, file{strings.Join(fields[:len(fields)-2], "-"), path})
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
