package dkekcmd

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
)

// dkekCheck returns the command "nodectl dkek check".
//
// An escrow is a sharing of the DKEK among people instead of nodes. Each person has an escrow file, which is encrypted
// to that person's age key (an "identity"). The file also contains the dealers' commitments, public values against
// which the decrypted content can be verified without a cluster.
func dkekCheck(a *cli.App) *cobra.Command {
	var identity string
	var paper bool
	c := &cobra.Command{
		Use: "check FILE --identity KEYFILE", Short: "check a person's escrow file offline, and show what is in it",
		Long: `Decrypts a file that nodectl dkek escrow wrote, and verifies the share against the
commitments (public check values) of the nodes that created it. --identity is the
person's escrow key, in the format of age-keygen, and may be protected by a passphrase.
To verify a key that you have written down, pass --identity -, type the key, and press
Ctrl-D. The command contacts no node and writes no file.

If FILE is a directory, the command checks your newest escrow file in it.

The check proves that the file is consistent. Only combining enough files, as a restore
does, proves that it holds a share of the DKEK. Compare the "sharing ID" line with that of
the other people's files, and with nodectl ceremony show.

--paper prints the file as numbered lines that you can type or scan back in. Every
command that reads escrow files accepts that text, and still requires the escrow key.

A file for a former DKEK also passes the check. The command warns if the escrow files
or backups beside it, or your cluster files, show that it is outdated. Otherwise
compare its key check value (KCV) with nodectl dkek status.`,
		Example: `  nodectl dkek check . --identity alice.key
  nodectl dkek check . --identity alice.key --paper > alice.txt
  nodectl dkek check /media/usb --identity -`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if identity == "" {
				return usage.Errorf("dkek check requires --identity KEYFILE, the escrow key that decrypts the file")
			}
			ctx, cancel := a.Context(c)
			defer cancel()
			file, err := a.PickEscrow(ctx, args[0], identity, nil)
			if err != nil {
				return err
			}
			info, err := file.Check(ctx)
			if err != nil {
				return err
			}
			if paper {
				return showPaper(a, file)
			}
			return showEscrow(a, info)
		},
	}
	c.Flags().StringVar(&identity, "identity", "", "`KEYFILE` with the person's escrow key, or - for stdin")
	c.Flags().BoolVar(&paper, "paper", false, "after the check, print the encrypted file as text to keep on paper")
	return c
}

// showPaper prints the text form of an escrow file.
func showPaper(a *cli.App, file operator.EscrowFile) error {
	parsed, err := escrowfile.Parse(file.Name, file.Content)
	if err != nil {
		return err
	}
	if a.Output == "json" {
		return a.PrintResult(map[string]string{"paper": parsed.PaperText()}, nil)
	}
	_, err = io.WriteString(a.Out, parsed.PaperText()) // PrintResult would truncate lines in a narrow terminal
	return err
}

// showEscrow describes an escrow file that has passed its check.
func showEscrow(a *cli.App, info operator.EscrowInfo) error {
	shown := struct {
		operator.EscrowInfo
		Good bool `json:"good"`
	}{info, true}
	return a.PrintResult(shown, func(w io.Writer) {
		cli.Row(w, "share", "good: it matches the verification data in the file")
		cli.Row(w, "person", shown.Person+" "+shown.Recipient)
		cli.Row(w, "cluster", shown.Cluster+" "+shown.ClusterName)
		cli.Row(w, "KCV", shown.KCV)
		cli.Row(w, "shares needed",
			fmt.Sprintf("%d of %d: %s", shown.Threshold, len(shown.People), strings.Join(shown.People, ", ")))
		cli.Row(w, "made", fmt.Sprintf("%s in ceremony %s, from the shares of epoch %d", words.Time(shown.Made),
			shown.Ceremony, shown.Epoch))
		cli.Row(w, "sharing ID", shown.Sharing)
	})
}
