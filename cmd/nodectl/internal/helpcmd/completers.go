package helpcmd

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/keycmd"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// Each completer in this file receives the partial word at the cursor, and returns candidates of the form "value" or
// "value\tdescription". Most ignore the partial word, because cobraFunc filters their results. Errors are discarded,
// since a message would disrupt the user's command line.

const (
	// timeout limits each lookup, during which the user's shell is blocked.
	timeout       = 2 * time.Second
	maxCandidates = 100
)

// publicKeyFiles leaves the completion of a public key's file name to the shell.
func publicKeyFiles(*cli.App, string) ([]string, cobra.ShellCompDirective) {
	return nil, cobra.ShellCompDirectiveDefault
}

// readClusterFile returns the cluster file, or nil if it cannot be read.
func readClusterFile(a *cli.App) *client.ClusterFile {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	file, _ := a.ReadClusterFile(ctx)
	return file
}

func nodeNames(a *cli.App, _ string) (names []string, _ cobra.ShellCompDirective) {
	if file := readClusterFile(a); file != nil {
		for _, m := range file.Cluster.Members {
			names = append(names, m.Name)
		}
	}
	return names, cobra.ShellCompDirectiveNoFileComp
}

func operatorNames(a *cli.App, _ string) (names []string, _ cobra.ShellCompDirective) {
	if file := readClusterFile(a); file != nil && file.Operators != nil {
		for _, o := range file.Operators.Operators {
			names = append(names, o.Name)
		}
	}
	return names, cobra.ShellCompDirectiveNoFileComp
}

func keyNames(a *cli.App, prefix string) ([]string, cobra.ShellCompDirective) {
	query := api.KeyListQuery{Prefix: prefix, Limit: maxCandidates}
	return fromCluster(a, api.KeyList, query, func(list api.Keys) (names []string) {
		for _, k := range list.Keys {
			names = append(names, k.Name+"\t"+k.Type)
		}
		return names
	})
}

// keysOrVersions completes key names or, after an @, the key's versions, newest first. Completing versions requires a
// shell that does not split words at @. In bash, run shopt -u hostcomplete.
func keysOrVersions(a *cli.App, prefix string) ([]string, cobra.ShellCompDirective) {
	name, _, versioned := strings.Cut(prefix, "@")
	if !versioned {
		return keyNames(a, prefix)
	}
	return fromCluster(a, api.KeyShow, api.KeyQuery{Key: name}, func(key api.Key) (refs []string) {
		for _, v := range slices.Backward(key.Versions) {
			refs = append(refs, fmt.Sprintf("%s@%d\t%s", key.Name, v.Number, v.State))
		}
		return refs
	})
}

// destroyingVersions completes the key versions whose destruction some device has yet to confirm.
func destroyingVersions(a *cli.App, prefix string) ([]string, cobra.ShellCompDirective) {
	name, _, _ := strings.Cut(prefix, "@")
	return fromKeys(a, name, func(k api.Key) (refs []string) {
		for _, v := range k.Versions {
			if v.State == api.VersionDestroying {
				refs = append(refs, fmt.Sprintf("%s@%d\t%s", k.Name, v.Number, strings.Join(v.Awaiting, ", ")))
			}
		}
		return refs
	})
}

// labels completes the labels of existing keys, as NAME=VALUE.
func labels(a *cli.App, _ string) ([]string, cobra.ShellCompDirective) {
	return fromKeys(a, "", func(k api.Key) (texts []string) {
		for name, value := range k.Labels {
			texts = append(texts, name+"="+value)
		}
		return texts
	})
}

func clientFingerprints(a *cli.App, _ string) ([]string, cobra.ShellCompDirective) {
	return fromCluster(a, api.ClientList, nil, func(list api.Clients) (candidates []string) {
		for _, c := range list.Clients {
			candidates = append(candidates, c.Fingerprint+"\t"+c.Name)
		}
		return candidates
	})
}

func clientNames(a *cli.App, _ string) ([]string, cobra.ShellCompDirective) {
	return fromCluster(a, api.ClientList, nil, func(list api.Clients) (names []string) {
		for _, c := range list.Clients {
			names = append(names, c.Name+"\t"+string(c.Role))
		}
		return names
	})
}

func ceremonyIDs(a *cli.App, _ string) ([]string, cobra.ShellCompDirective) {
	query := api.CeremonyListQuery{Limit: maxCandidates}
	return fromCluster(a, api.CeremonyList, query, func(list api.Ceremonies) (ids []string) {
		for _, c := range list.Ceremonies {
			ids = append(ids, c.ID+"\t"+c.Kind+", "+describe.CeremonyState(c))
		}
		return ids
	})
}

// approvalIDs completes the argument of "nodectl approve", which accepts both ceremonies and plans.
func approvalIDs(a *cli.App, prefix string) ([]string, cobra.ShellCompDirective) {
	ceremonies, _ := ceremonyIDs(a, prefix)
	plans, directive := planIDs(a, prefix)
	return append(ceremonies, plans...), directive
}

// planIDs completes the IDs of the plans that authors have sent to the nodes. The shell falls back to file names if no
// ID matches.
func planIDs(a *cli.App, _ string) ([]string, cobra.ShellCompDirective) {
	all, _ := fromCluster(a, api.PlanList, nil, func(list api.PostedPlans) (ids []string) {
		for _, p := range list.Plans {
			ids = append(ids, p.ID)
		}
		return ids
	})
	return all, cobra.ShellCompDirectiveDefault
}

func tokenFingerprints(a *cli.App, _ string) ([]string, cobra.ShellCompDirective) {
	return fromCluster(a, api.TokenList, nil, func(list api.Tokens) (candidates []string) {
		for _, t := range list.Tokens {
			candidates = append(candidates, t.Fingerprint+"\t"+t.Name)
		}
		return candidates
	})
}

// fromKeys calls extract for up to api.MaxPage keys whose names start with prefix, and returns the candidates sorted
// and without duplicates.
func fromKeys(a *cli.App, prefix string, extract func(api.Key) []string) (all []string, _ cobra.ShellCompDirective) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	s, err := a.Connect(ctx)
	if err != nil {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	defer s.Close()

	// After a timeout or another error, use the keys that were received until then.
	list, _ := keycmd.ListKeys(ctx, s, api.KeyListQuery{Prefix: prefix, Limit: api.MaxPage}, api.MaxPage)
	for _, k := range list.Keys {
		all = append(all, extract(k)...)
	}
	slices.Sort(all)
	return slices.Compact(all), cobra.ShellCompDirectiveNoFileComp
}

// fromCluster queries an API route, and calls extract to obtain the candidates from the response. On any error it
// returns no candidates.
func fromCluster[Response any](
	a *cli.App, route string, query any, extract func(Response) []string,
) ([]string, cobra.ShellCompDirective) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	s, err := a.Connect(ctx)
	if err != nil {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	defer s.Close()
	var response Response
	if err := s.Call(ctx, route, query, &response); err != nil {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	return extract(response), cobra.ShellCompDirectiveNoFileComp
}
