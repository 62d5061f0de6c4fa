package keycmd

import (
	"context"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

func keyExport(a *cli.App) *cobra.Command {
	var out, ceremonyID string
	var f approvecmd.CeremonyFlags
	c := &cobra.Command{
		Use: "export NAME --out FILE", Short: "export a key, wrapped under the DKEK, with operators' approvals",
		Long: `Exports the newest version of a key, or NAME@VERSION. The command opens a ceremony,
signs your own approval, waits for the others, and writes the file. To load the file
into a card that has the same DKEK, use sc-hsm-tool --unwrap-key.

The key is wrapped (encrypted) under the DKEK, so the file alone is useless. However,
anyone who also has the DKEK, or enough of its shares, can decrypt it. Deleting the
key in the cluster does not affect the exported copy. Every member and every backup
stores the same wrapped key; the approvals control only its release to an operator.

Until the ceremony expires, you can download the file again with --ceremony. Nobody
else can, because the approvals are tied to your key. Each download is audited.`,
		Example: `  nodectl key export signing/2019@1 --out signing.key --reason "moves to the other site"
  nodectl key export --ceremony 74415eebf4b5c1f0e0b4d6a1c2e3f405 --out signing.key`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if (len(args) == 1) == (ceremonyID != "") { // both or neither
				return usage.Errorf("specify either a key name or --ceremony with the ID of an existing export")
			}
			if _, err := os.Lstat(out); err == nil {
				return cli.WithHint("choose another --out file, or move the existing one",
					fmt.Errorf("%s already exists", out))
			}

			if ceremonyID != "" { // resume an export that is already open
				return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
					opened, err := approvecmd.FindCeremony(ctx, s, ceremonyID)
					if err != nil {
						return err
					}
					if !strings.EqualFold(opened.ID, ceremonyID) {
						return trust.ErrCeremonyMismatch
					}
					// AwaitApproval also reports why a ceremony has failed.
					isUnapproved := opened.State == api.CeremonyOpen || opened.State == api.CeremonyFailed
					if opened.Kind == fsm.CeremonyKeyExport.String() && isUnapproved {
						if f.NoWait && opened.State == api.CeremonyOpen {
							return a.PrintCeremony(opened)
						}
						if opened, err = approvecmd.AwaitApproval(ctx, s, opened); err != nil {
							return err
						}
					}
					return saveExportedKey(ctx, s, opened, out)
				})
			}

			if err := cli.CheckKeyRef(args[0]); err != nil {
				return err
			}
			if err := f.Validate(); err != nil {
				return err
			}
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				return exportKey(ctx, s, args[0], out, f)
			})
		},
	}
	c.Flags().StringVar(&out, "out", "", "`FILE` to write, which must not exist yet")
	c.Flags().StringVar(&ceremonyID, "ceremony", "", "download the file of the approved export with this `ID`")
	c.MarkFlagRequired("out")
	f.Register(c)
	return c
}

// exportKey opens an export ceremony, waits for its approval and writes the wrapped key to out. With --no-wait, it
// prints the command that fetches the key instead.
func exportKey(ctx context.Context, s *cli.Session, ref, out string, f approvecmd.CeremonyFlags) error {
	request := api.KeyExportRequest{Key: ref, CeremonyTerms: f.Terms()}
	op := f.Operator(s)
	opened, err := op.ExportKey(ctx, request)
	if err != nil {
		return err
	}
	if f.NoWait {
		state := "when the export is approved, run"
		// Write no file even if the ceremony is already approved. A script runs "key export --ceremony" next,
		// which fails if the file exists.
		if opened.State == api.CeremonyApproved {
			state = "the export is approved, but --no-wait writes no file; to download it, run"
		}
		s.App.Infof("%s: nodectl key export --ceremony %s --out %s", state, opened.ID, words.ShellQuote(out))
		return s.App.PrintCeremony(opened)
	}
	if opened, err = op.WaitFor(ctx, opened, api.CeremonyApproved); err != nil {
		return err
	}
	return saveExportedKey(ctx, s, opened, out)
}

// saveExportedKey fetches the wrapped key of the approved export ceremony c, and writes it to the new file out.
func saveExportedKey(ctx context.Context, s *cli.Session, c api.Ceremony, out string) error {
	file, fetchErr := s.Operator().FetchKey(ctx, c)
	request, parseErr := fsm.ParseCeremonyRequest(c.Open)
	if parseErr != nil || request.Export == nil {
		return fetchErr // not nil: FetchKey also rejects a ceremony that is not a valid export
	}
	name, version := request.Export.Name, request.Export.N
	if fetchErr != nil {
		return hints.WrapIfCode(api.CodeNotAllowed,
			fmt.Sprintf("request your own export: nodectl key export %s@%d --out %s", name, version, words.ShellQuote(out)),
			fetchErr)
	}

	key, err := keyfile.Read(file)
	if err != nil {
		return err
	}
	if err := cli.WriteNew(out, file, 0o600); err != nil {
		return cli.WithHint(
			"download the key again to a writable path: nodectl key export --ceremony "+c.ID+" --out FILE", err)
	}
	s.App.Infof("wrote %s: %s@%d, wrapped under the DKEK with check value %X; "+
		"protect the file like a backup, and delete it once it is imported", out, name, version, key.KCV[:])
	warnIfWeakOrOlder(ctx, s, name, version)
	return s.App.PrintID(c, c.ID)
}

// warnIfWeakOrOlder warns about two properties of version n that the exported file cannot record. A weak version can
// be guessed. An "older" version predates the last rekey, so a former DKEK can decrypt it from an old backup.
func warnIfWeakOrOlder(ctx context.Context, s *cli.Session, name string, n uint64) {
	var key api.Key
	if _, err := s.Do(ctx, api.KeyShow, api.KeyQuery{Key: name}, &key); err != nil {
		s.App.Infof("warning: could not check whether the key is weak or predates the current DKEK; "+
			"run nodectl key show %s", name)
	}
	for _, v := range key.Versions {
		if uint64(v.Number) == n && v.Older {
			s.App.Infof("warning: anyone with a former DKEK and an old backup can recover %s@%d; "+
				"the exported file does not record this, so import it with nodectl key import --older", name, n)
		}
		if uint64(v.Number) == n && v.Weak != "" {
			s.App.Infof("warning: %s@%d is weak, which the exported file does not record: %s; "+
				"tell whoever imports the file that the key must be replaced", name, n, v.Weak)
		}
	}
}
