package approvecmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"

	"filippo.io/age"
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/system/userfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
)

// sendShareFlags are the flags of an approver whose escrow file and escrow key are stored in different places.
const sendShareFlags = "--send-share --dir DIR --identity KEYFILE, " +
	"where DIR has the escrow file and KEYFILE is the escrow key"

// RegisterFileFlags adds the flags for plans that write backups or escrow files.
func (f *PlanFlags) RegisterFileFlags(c *cobra.Command) {
	c.Flags().StringVar(&f.Options.Folder, "dir", ".", "write the plan's backups and escrow files to `DIR`")
	c.Flags().StringVar(&f.escrowKeyPath, "identity", "",
		"`KEYFILE` containing your escrow key, to verify your escrow file; "+
			"by default NAME.key beside your NAME.pem, or in the current directory")
}

// RegisterSendShare adds --send-share. when begins the flag's description, and states where the flag applies.
func (f *PlanFlags) RegisterSendShare(c *cobra.Command, when string) {
	c.Flags().BoolVar(&f.Options.SendShare, "send-share", false,
		when+", send your escrow share to its node, encrypted, instead of entering the file there")
}

// checkShareFiles returns one error that names everything that --send-share needs and cannot find. People store their
// escrow file and key in different places, so it runs before any prompt for a passphrase. flag is the option that
// specifies path, which is the escrow file or its directory.
func (f *PlanFlags) checkShareFiles(a *cli.App, flag, path string) error {
	var missing []string
	isFile := path != "" && !userfile.IsDir(path)
	if isFile {
		if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
			missing = append(missing, fmt.Sprintf("your escrow file %s does not exist (%s)", path, flag))
		}
	} else if path == "" {
		missing = append(missing, fmt.Sprintf("your escrow file is not specified (%s DIR)", flag))
	} else if files, skipped := escrowfile.List(path); files == nil && len(skipped) == 0 {
		missing = append(missing, fmt.Sprintf("your escrow file is not in the directory %q (%s DIR)", path, flag))
	}

	hasKeyPath := f.EscrowKeyLoader(a) != nil
	if !hasKeyPath {
		missing = append(missing, "your escrow key was not found (--identity KEYFILE)")
	} else if _, err := os.Stat(f.escrowKeyPath); errors.Is(err, fs.ErrNotExist) && f.escrowKeyPath != "-" {
		missing = append(missing, fmt.Sprintf("your escrow key %s does not exist (--identity)", f.escrowKeyPath))
	}
	if missing == nil {
		return nil
	}
	err := errors.New("--send-share requires your own escrow file and escrow key: " + strings.Join(missing, ", and "))
	if path == "" || (!hasKeyPath && !isFile) {
		err = &usage.Error{Cause: err}
	}
	return cli.WithHint("fetch what is missing and pass it with the flags shown, "+
		"or omit --send-share if your share is not needed or you will enter it at a node", err)
}

// describeSentShare returns the lines of the review that state where --send-share sends the caller's share, or ""
// without that flag. It fails if the caller's escrow key, which checkShareFiles has found, cannot be read.
func (f *PlanFlags) describeSentShare(
	ctx context.Context, a *cli.App, op *operator.Operator, p *operator.Plan,
) (string, error) {
	if !f.Options.SendShare || p.State == api.PlanDone || len(p.Steps) == 0 {
		return "", nil
	}
	if _, err := f.Options.EscrowKeys(ctx); err != nil {
		return "", err
	}
	node, err := op.ShareRecipient(ctx, p, f.Options)
	if err != nil {
		return "warning: your share will not be sent: " + api.Plain(err.Error()) + describeRequiredShares(p), nil
	}
	return "your escrow share will be sent to node " + node + ", encrypted, once its step is approved" +
		describeRequiredShares(p), nil
}

// describeRequiredShares returns a newline and a sentence that states whose escrow shares p requires and how to choose
// other people, or "" if p uses no escrow files or there is no choice.
func describeRequiredShares(p *operator.Plan) string {
	people := p.EscrowPeople()
	if len(people) < 2 {
		return ""
	}
	wayOut := fmt.Sprintf("run nodectl ceremony deny %.16s, and have %s repeat the command", p.ID, p.Author)
	if p.Mine && !p.Approved {
		wayOut = "do not approve, and repeat the command"
	}
	return fmt.Sprintf("\nthe plan requires the escrow shares of %s, whoever approves it; "+
		"to choose other people, %s with --with NAMES", strings.Join(people, ", "), wayOut)
}

// EscrowKeyLoader returns a function that reads and caches the caller's private age keys. An escrow divides the DKEK
// among people, and each person's escrow file contains one share, encrypted to that person's age key.
//
// The loader is created on the first call, and installed as f.Options.EscrowKeys for use while the plan runs. The
// result is nil if --identity is not set and there is no default key file.
func (f *PlanFlags) EscrowKeyLoader(a *cli.App) func(context.Context) ([]*age.X25519Identity, error) {
	if f.escrowKeyPath == "" {
		f.escrowKeyPath = a.EscrowKeyPath()
	}
	if f.Options.EscrowKeys == nil {
		f.Options.EscrowKeys = a.EscrowKeyLoader(f.escrowKeyPath)
	}
	return f.Options.EscrowKeys
}

// AddNewEscrowKey makes the loader also read the default key file of person, who is the caller, unless --identity has
// their key. A person who has replaced their keys needs the old one for the share that they contribute, and the new
// one to verify the escrow file that they receive.
func (f *PlanFlags) AddNewEscrowKey(a *cli.App, person api.EscrowPerson) {
	load := f.EscrowKeyLoader(a)
	path := a.EscrowKeyPath()
	if path == "" { // for example, the operator key is on a card
		path = person.Name + ".key"
	}
	if load == nil || path == f.escrowKeyPath {
		return
	}
	if plain, encrypted := cli.InspectEscrowKey(path); plain == nil && !encrypted {
		return
	}
	var added []*age.X25519Identity
	f.Options.EscrowKeys = func(ctx context.Context) ([]*age.X25519Identity, error) {
		keys, err := load(ctx)
		matches := func(k *age.X25519Identity) bool { return k.Recipient().String() == person.Recipient }
		if err == nil && added == nil && !slices.ContainsFunc(keys, matches) {
			added, err = a.ReadIdentities(ctx, path)
		}
		return slices.Concat(keys, added), err
	}
}

// prepareFiles installs the escrow key loader, and checks that --dir is writable if the caller will store files there.
// It runs before the review, so that an unusable directory is reported before the plan is approved.
func (f *PlanFlags) prepareFiles(a *cli.App, p *operator.Plan) error {
	f.EscrowKeyLoader(a) // sets f.Options.EscrowKeys
	for _, step := range p.Steps {
		// Every approver stores escrow files, but only the plan's author (p.Mine) stores backups.
		storesFiles := step.Kind == "escrow" || (step.Kind == "backup" && p.Mine)
		if !storesFiles {
			continue
		}
		probe, err := os.MkdirTemp(f.Options.Folder, ".nodectl")
		if err != nil {
			return cli.WithHint("specify an existing, writable directory with --dir",
				fmt.Errorf("cannot store the plan's backups or escrow files: %w", err))
		}
		return os.Remove(probe)
	}
	return nil
}

// warnOfExposedEscrowKeys warns of unencrypted escrow keys beside their escrow files, if p writes such files.
func (f *PlanFlags) warnOfExposedEscrowKeys(a *cli.App, p *operator.Plan) {
	if slices.ContainsFunc(p.Steps, func(s operator.PlanStep) bool { return s.Kind == "escrow" }) {
		a.WarnIfEscrowKeyExposed(f.escrowKeyPath)
		a.WarnOfExposedEscrowKeys(f.Options.Folder)
	}
}

// checkEscrowFiles checks that the caller has the escrow files that p needs. A dry run does this too.
func (f *PlanFlags) checkEscrowFiles(ctx context.Context, a *cli.App, op *operator.Operator, p *operator.Plan) error {
	if err := f.checkBeforeRetirement(ctx, a, op, p); err != nil {
		return err
	}
	f.EscrowKeyLoader(a) // sets f.Options.EscrowKeys
	return op.CheckCanSupplyDKEK(ctx, p, f.Options)
}

// checkBeforeRetirement verifies the caller's new escrow file, if p erases the shares of the former DKEK.
func (f *PlanFlags) checkBeforeRetirement(
	ctx context.Context, a *cli.App, op *operator.Operator, p *operator.Plan,
) error {
	if !slices.ContainsFunc(p.Steps, func(s operator.PlanStep) bool { return s.Kind == "retire" }) {
		return nil
	}
	return a.CheckEscrowBeforeRetirement(ctx, op.Client(), f.Options.Folder, f.EscrowKeyLoader(a))
}
