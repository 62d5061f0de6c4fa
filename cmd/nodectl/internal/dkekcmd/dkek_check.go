package dkekcmd

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"filippo.io/age"
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/words"
)

func dkekCheck(a *cli.App) *cobra.Command {
	var identity string
	c := &cobra.Command{
		Use: "check FILE --identity KEYFILE", Short: "check a person's escrow file offline, and show what is in it",
		Long: `Reads a file that nodectl dkek escrow wrote. It decrypts what each dealer
encrypted to the person, and compares that with the dealer's commitments.
--identity is the person's age key as age-keygen writes it, which may be under a
passphrase; - is stdin. The command asks no node and writes nothing.

A good file holds what its dealers committed to. Whether that is a share of the
DKEK shows only when enough files are put together (nodectl dkek import --escrow).
Compare the line "sharing" with the other people's files and with nodectl ceremony
show.`,
		Example: `  nodectl dkek check alice.escrow --identity alice.key
  age -d alice.key.age | nodectl dkek check alice.escrow --identity -`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if identity == "" {
				return cli.Usage("give the age key that the file is for with --identity")
			}
			ctx, cancel := a.Context(c)
			defer cancel()
			f, share, err := openEscrow(ctx, a, args[0], identity)
			if err != nil {
				return err
			}
			share.Wipe()
			return showEscrow(a, f)
		},
	}
	c.Flags().StringVar(&identity, "identity", "", "`KEYFILE` with the person's age key; - is stdin")
	return c
}

// openEscrow reads a person's escrow file and checks the share in it. The caller wipes the
// share.
func openEscrow(ctx context.Context, a *cli.App, name, identity string) (*escrow.File, *dkek.Bundle, error) {
	hint := "nodectl dkek escrow writes such files, NAME.escrow"
	content, err := cli.ReadFile(ctx, name, escrow.MaxFile, hint)
	if err != nil {
		return nil, nil, cli.SecretFileError("FILE", err, secret.ShownKeyPath)
	}
	f, err := escrow.Parse(content)
	if err != nil {
		if errors.Is(err, dkek.Damaged) || errors.Is(err, dkek.Truncated) {
			hint = "take another copy of the file; without one, it takes the shares of other people"
		}
		return nil, nil, cli.Hint(hint, fmt.Errorf("%s: %w", name, err))
	}
	identities, err := identities(ctx, a, identity)
	if err != nil {
		return nil, nil, err
	}
	share, err := f.Open(identities...)
	var bad *dkek.ShareError
	switch {
	case errors.Is(err, escrow.ErrIdentity):
		return nil, nil, cli.Hint("give the key of that recipient with --identity", fmt.Errorf("%s: %w", name, err))
	case errors.As(err, &bad) && bad.Dealer != dkek.NodeID{}: // names the dealer: this person has no other holder's share
		return nil, nil, cli.Hint("this file is useless: tell the operators which node dealt it, and let them make another escrow without that node",
			fmt.Errorf("%s: node %v dealt %s a bad share: %v", name, bad.Dealer, f.Name, bad.Reason))
	case err != nil:
		return nil, nil, cli.Hint("ask the operators for another escrow", fmt.Errorf("%s: %w", name, err))
	}
	return f, share, nil
}

// identities reads the age keys in a file, which may be encrypted under a passphrase.
func identities(ctx context.Context, a *cli.App, path string) ([]*age.X25519Identity, error) {
	content, err := a.ReadSecretKey(ctx, path)
	if err != nil {
		return nil, err
	}
	defer secret.Wipe(content)
	found, err := parseIdentities(string(content))
	if err != nil {
		return nil, cli.Hint("age-keygen writes such a file", fmt.Errorf("%s: %w", path, err))
	}
	return found, nil
}

// parseIdentities returns the age keys in a text, one on each line. It leaves out comments, and keys of
// other kinds if there is one that fits. Its errors name the line, and do not repeat it.
func parseIdentities(text string) (found []*age.X25519Identity, err error) {
	other := errors.New("it has no age key (AGE-SECRET-KEY-1...) in it")
	number := 0
	for line := range strings.Lines(text) {
		number++
		line = strings.ToUpper(strings.TrimSpace(strings.TrimPrefix(line, "\uFEFF"))) // joined files have several marks
		switch {
		case strings.HasPrefix(line, "AGE-SECRET-KEY-1"):
			identity, err := age.ParseX25519Identity(line)
			if err != nil {
				return nil, fmt.Errorf("line %d: a letter of the age key is wrong or missing", number)
			}
			found = append(found, identity)
		case strings.HasPrefix(line, "AGE-PLUGIN-"), strings.HasPrefix(line, "AGE-SECRET-KEY-PQ-1"):
			other = fmt.Errorf("line %d: this is an age key of another kind: the key of an escrow begins with AGE-SECRET-KEY-1", number)
		case strings.HasPrefix(line, "-----BEGIN"):
			other = fmt.Errorf("line %d: this is a PEM file, not an age key (AGE-SECRET-KEY-1...)", number)
		}
	}
	if len(found) == 0 {
		return nil, other
	}
	return found, nil
}

// escrowShown is an escrow file as dkek check shows it.
type escrowShown struct {
	Cluster     string    `json:"cluster"`
	ClusterName string    `json:"cluster_name"`
	Person      string    `json:"person"`
	Recipient   string    `json:"recipient"`
	Threshold   int       `json:"threshold"`
	People      []string  `json:"people"`
	KCV         string    `json:"kcv"`
	Epoch       uint64    `json:"epoch"`
	Made        time.Time `json:"made"`
	Ceremony    string    `json:"ceremony"`
	Sharing     string    `json:"sharing"`
	Good        bool      `json:"good"`
}

func showEscrow(a *cli.App, f *escrow.File) error {
	plan := &f.Sharing.Plan
	shown := escrowShown{Cluster: plan.Cluster.String(), ClusterName: f.Cluster, Person: f.Name, Recipient: f.Person().Recipient,
		Threshold: plan.Threshold, People: f.Names(), KCV: plan.KCV.String(), Epoch: plan.Epoch, Made: time.UnixMilli(f.Time).UTC(),
		Ceremony: hex.EncodeToString(f.Ceremony[:]), Sharing: f.SharingHash().String(), Good: true}
	return a.Show(shown, func(w io.Writer) {
		cli.Row(w, "share", "good: it matches its dealers' commitments")
		cli.Row(w, "person", shown.Person+" "+shown.Recipient)
		cli.Row(w, "cluster", shown.Cluster+" "+shown.ClusterName)
		cli.Row(w, "KCV", shown.KCV)
		cli.Row(w, "it takes", fmt.Sprintf("%d of %d: %s", shown.Threshold, len(shown.People), strings.Join(shown.People, ", ")))
		cli.Row(w, "made", fmt.Sprintf("%s in ceremony %s, from the shares of epoch %d", words.Time(shown.Made),
			shown.Ceremony, shown.Epoch))
		cli.Row(w, "sharing", shown.Sharing)
	})
}

// keeperFlags are people's escrow files, the key of each, and the names of all people who take
// part.
type keeperFlags struct{ files, identities, with []string }

func (f *keeperFlags) add(c *cobra.Command) {
	c.Flags().StringArrayVar(&f.files, "escrow", nil, "escrow `FILE` of a person who gives a share at this node; again for more")
	c.Flags().StringArrayVar(&f.identities, "identity", nil, "`KEYFILE` with the age key for each --escrow, in the same order")
	c.Flags().StringSliceVar(&f.with, "with", nil, "`NAMES` of all the people who give a share, also at other nodes: exactly as many as the threshold")
}

func (f *keeperFlags) given() bool { return len(f.files)+len(f.identities)+len(f.with) > 0 }

// partials opens people's files, and returns each person's part of the DKEK with this check
// value, where exactly the people named with --with take part. The caller wipes the parts,
// after an error too.
func partials(ctx context.Context, a *cli.App, f keeperFlags, kcv dkek.KCV) (shares []*secret.Bytes, err error) {
	var first *escrow.File
	seen := map[string]string{}
	for i, name := range f.files {
		file, share, err := openEscrow(ctx, a, name, f.identities[i])
		if err != nil {
			return shares, err
		}
		defer share.Wipe()
		switch {
		case first == nil:
			first = file
		case first.SharingHash() != file.SharingHash():
			return shares, cli.Hint("compare the files with nodectl dkek check: the line sharing is the same in all files of one escrow",
				fmt.Errorf("%s is of another escrow than %s", name, f.files[0]))
		}
		if other := seen[file.Name]; other != "" {
			return shares, cli.Hint("give each person's file once: the same share twice cancels itself out",
				fmt.Errorf("%s is %s's, as is %s", name, file.Name, other))
		}
		seen[file.Name] = name
		if file.Sharing.Plan.KCV != kcv {
			return shares, cli.Hint("open an import from an escrow with the --kcv of its files",
				fmt.Errorf("%s is of a DKEK with check value %v, and the open ceremony wants %v", name, file.Sharing.Plan.KCV, wanted(kcv)))
		}
		partial, err := file.Partial(share, f.with)
		if err != nil {
			return shares, cli.Hint("name with --with everybody who gives a share, the same names at each node", fmt.Errorf("%s: %w", name, err))
		}
		shares = append(shares, partial)
	}
	return shares, nil
}

func wanted(kcv dkek.KCV) string {
	if kcv == (dkek.KCV{}) {
		return "any"
	}
	return kcv.String()
}

// typeEscrow gives the node people's shares of an escrow instead of share files.
func typeEscrow(a *cli.App, c *cobra.Command, kind fsm.CeremonyKind, f keeperFlags) error {
	slices.Sort(f.with)
	switch {
	case len(f.identities) != len(f.files):
		return cli.Usage("%d --identity for %d --escrow: give each its own", len(f.identities), len(f.files))
	case len(f.with) < 2:
		return cli.Usage("name with --with all the people who give a share, as nodectl dkek check shows them")
	}
	ctx, cancel := a.Context(c)
	defer cancel()
	return enterShares(ctx, a, kind, len(f.files), func(ctx context.Context, o *fsm.Open) ([]*secret.Bytes, error) {
		total := 0
		for _, n := range o.Files {
			total += n
		}
		if total != len(f.with) {
			return nil, cli.Hint("open the ceremony for one file of each of these people",
				fmt.Errorf("%d people are named, and the open ceremony takes %d files", len(f.with), total))
		}
		return partials(ctx, a, f, o.Plan.KCV)
	})
}
