package approvecmd

import (
	"context"
	"errors"
	"slices"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// RegisterIfChanged adds --if-changed and --force to a command whose ceremony might change nothing.
func (f *CeremonyFlags) RegisterIfChanged(c *cobra.Command) {
	c.Flags().BoolVar(&f.IfChanged, "if-changed", false,
		"skip the ceremony if it would change nothing; "+
			"by default it is skipped only if it would also cancel other open ceremonies")
	c.Flags().BoolVar(&f.force, "force", false,
		"open the ceremony even if it would change nothing and cancel other open ceremonies")
}

// ShouldSkipUnchanged reports whether to skip a ceremony that would change nothing. Such a ceremony still invalidates
// (voids) open ceremonies, as a real change does: those for the named key, or all of them if key is empty.
//
// With --if-changed the result is true, and with --force it is false. By default the ceremony is skipped only if it
// might invalidate another, because scripts expect a ceremony ID. A truncated list of ceremonies counts as that risk.
func (f *CeremonyFlags) ShouldSkipUnchanged(ctx context.Context, op *operator.Operator, key string) (bool, error) {
	if f.IfChanged || f.force {
		return f.IfChanged, nil
	}
	list, err := op.Client().CeremonyList(ctx, api.CeremonyListQuery{Open: true, Limit: api.MaxPage})
	if errors.Is(err, &api.Error{Code: api.CodeForbidden}) {
		return false, nil // the request to open the ceremony will fail with a clearer error
	}
	atRisk := func(c api.Ceremony) bool { return key == "" || c.Key == key }
	return list.More || slices.ContainsFunc(list.Ceremonies, atRisk), err
}

// PrintOpenResult prints the result of a command that opens a ceremony. [operator.ErrUnchanged] is a success.
func PrintOpenResult(a *cli.App, c api.Ceremony, err error) error {
	if errors.Is(err, operator.ErrUnchanged) {
		return a.ReportSuccess(map[string]string{"state": api.CeremonyDone, "outcome": "unchanged"}, "%v", err)
	} else if err != nil {
		return err
	}
	return a.PrintCeremony(c)
}
