package keycmd

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

func keySet(a *cli.App) *cobra.Command {
	var request api.KeySetRequest
	var options api.KeyOptions
	var f approvecmd.CeremonyFlags
	c := &cobra.Command{
		Use: "set NAME", Short: "change a key's allowed clients or its number of copies", Args: cobra.ExactArgs(1),
		Long: `Opens a ceremony that changes who may use a key, or how many devices must hold a new
version. The operators must approve it, even without dual control. If the key has an
approval rule, its approvers must approve too. The change takes effect with the last
approval, and applies to all versions of the key.

Specify a client by fingerprint or by name. A compromised node could return the wrong
fingerprint for a name, so if you grant access by name, the command prompts you to
confirm the fingerprint. Pass --yes to skip the prompt.`,
		Example: `  nodectl key set payroll --client app --reason "app has a new key"
  nodectl key set payroll --add-client reports --remove-client app
  nodectl key set db/backup --copies 2`,
		RunE: func(c *cobra.Command, args []string) error {
			if err := CheckKeyName(args[0]); err != nil {
				return err
			}
			replacesList := len(request.Clients) > 0
			amendsList := len(request.AddClients) > 0 || len(request.RemoveClients) > 0
			namesClients := replacesList || amendsList
			if (replacesList && amendsList) || (request.AnyClient && namesClients) {
				return usage.Errorf("--client and --any-client replace the whole list of clients, and cannot be " +
					"combined. To amend the list instead, omit them and pass --add-client or --remove-client")
			}
			request.KeyOptionsEdit = specifiedOptions(c, options)
			if request.KeyOptionsEdit == (api.KeyOptionsEdit{}) && !request.AnyClient && !namesClients {
				return usage.Errorf(
					"key set requires --client, --add-client, --remove-client, --any-client or --copies")
			}

			request.Key, request.CeremonyTerms = args[0], f.Terms()
			if err := a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				return resolveRequestClients(ctx, s, &request)
			}); err != nil {
				return err
			}
			return approvecmd.RunCeremony(a, c, f, (*operator.Operator).SetKeyPolicy, request)
		},
	}
	flags := c.Flags()
	flags.StringArrayVar(&request.Clients, "client", nil,
		"restrict the key to this `CLIENT`, replacing the current list; repeatable")
	flags.StringArrayVar(&request.AddClients, "add-client", nil,
		"`CLIENT` to add to the key's allowed clients; repeatable")
	flags.StringArrayVar(&request.RemoveClients, "remove-client", nil,
		"`CLIENT` to remove from the key's allowed clients; repeatable")
	flags.BoolVar(&request.AnyClient, "any-client", false,
		"clear the list of allowed clients, so that any client with permission may use the key")
	addOptionFlags(c, &options)
	flags.BoolVar(&a.Yes, "yes", false, "do not prompt for confirmation")
	f.Register(c)
	return c
}

// resolveRequestClients replaces the client names in request with fingerprints. A compromised node could return
// the wrong fingerprint for a name, so the user must confirm each client that is granted access by name.
func resolveRequestClients(ctx context.Context, s *cli.Session, request *api.KeySetRequest) (err error) {
	for _, granted := range []*[]string{&request.Clients, &request.AddClients} {
		specified := *granted
		if *granted, err = resolveFingerprints(ctx, s, specified, rejectLoginClient, warnIfTokenClient); err != nil {
			return err
		}
		for _, fingerprint := range *granted {
			if slices.Contains(specified, fingerprint) {
				continue // the fingerprint came from the user, not from a node
			}
			if err := s.App.Confirm(ctx, fmt.Sprintf("allow key %s to be used by %s",
				request.Key, s.TrustStore().LookupCaller(ctx, fingerprint))); err != nil {
				return err
			}
		}
	}

	for i, text := range request.RemoveClients {
		if request.RemoveClients[i], err = resolveListedClient(ctx, s, text); err != nil {
			return err
		}
	}
	return nil
}

// resolveListedClient returns the fingerprint for a name or fingerprint that is to be looked up in a key's list of
// clients. Unlike resolveFingerprints, it silently accepts an unknown fingerprint, which may be that of a removed
// client.
func resolveListedClient(ctx context.Context, s *cli.Session, text string) (string, error) {
	if _, err := client.ParseFingerprint(text); err == nil {
		return text, nil
	}
	found, err := resolveFingerprints(ctx, s, []string{text})
	if errors.As(err, new(*usage.Error)) {
		return "", cli.WithHint(
			"specify the client's fingerprint; nodectl key show lists a key's clients, including removed ones", err)
	}
	if err != nil {
		return "", err
	}
	return found[0], nil
}
