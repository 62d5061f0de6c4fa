package applycmd

import (
	"context"
	_ "embed" // for the schema
	"encoding/json"
	"errors"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

//go:embed schema.json
var schema []byte

// maxExportKeys is roughly the number of keys that fit in an exported file, at 100 bytes for the shortest entry. An
// export that finds more keys fails.
const maxExportKeys = MaxBytes / 100

var errTooLong = cli.WithHint("export the keys in parts, with --prefix",
	errors.New("the exported file would be larger than nodectl apply can read"))

// ExportCommand returns the command "nodectl export".
func ExportCommand(a *cli.App) *cobra.Command {
	var out, prefix string
	var printSchema bool
	c := &cobra.Command{
		Use: "export", Short: "write the policy, clients, keys and rules as a file", Args: cobra.NoArgs,
		Long: `Writes the cluster's policy, clients and their limits, key settings and approval
rules as YAML, or as JSON with -o json. Passing the unedited file to nodectl apply
changes nothing. Operators and auditors can run this command.

The file contains no secrets and no key material, so it is not a backup. Deleted
keys are omitted. docs/tasks/apply.md describes the fields.`,
		Example: `  nodectl export --out custodian.yaml
  nodectl export --prefix db/ -o json
  nodectl export --schema --out custodian.schema.json`,
	}
	write := func(content []byte) error {
		if out != "-" {
			if json.Valid(cli.ExistingContent(out)) && !json.Valid(content) {
				a.Infof("warning: %s was JSON, and is replaced with YAML: to keep its format, add -o json", out)
			}
			return a.WriteOutput(out, content, 0o644)
		}
		_, err := a.Out.Write(content)
		return err
	}
	c.RunE = func(c *cobra.Command, _ []string) error {
		if printSchema {
			return write(schema)
		}
		return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
			cluster, complete, err := fetchCluster(ctx, s, prefix, maxExportKeys)
			if err != nil {
				return err
			}
			if !complete {
				return errTooLong
			}
			status, err := s.ClusterStatus(ctx)
			if err != nil {
				return err
			}
			cluster.IDs = tokenClusters(status)
			content, err := cluster.Export(a.Output == "json" || strings.HasSuffix(out, ".json"))
			if err != nil {
				return err
			}
			return write(content)
		})
	}
	c.Flags().StringVar(&out, "out", "-", "`FILE` to write, in JSON if its name ends with .json; - is stdout")
	c.Flags().StringVar(&prefix, "prefix", "", "export only the keys and rules whose names begin with `PREFIX`")
	c.Flags().BoolVar(&printSchema, "schema", false, "write the file's JSON Schema for editors; needs no cluster")
	cli.MarkOutputFlags(c, "out")
	return c
}

// Cluster is the part of a cluster's current state that a file describes, as reported by the nodes.
type Cluster struct {
	Approvals int // the number of operators who must approve a ceremony
	Operators []api.OperatorKey
	Policy    api.Policy
	Clients   []api.Client
	Keys      []api.Key // includes deleted keys
	Rules     []api.KeyRule
	IDs       []string // the IDs of the clusters whose client tokens work in this one; set only for an export
}

// fetchCluster reads the cluster's operators, policy and clients, and the keys and rules whose names begin with prefix.
// It reads at most maxKeys keys, not counting deleted ones, and complete reports whether that covered all of them.
// It sends several requests, so the result is not an atomic snapshot.
func fetchCluster(ctx context.Context, s *cli.Session, prefix string,
	maxKeys int) (_ *Cluster, complete bool, _ error) {
	var clients api.Clients
	if err := s.Call(ctx, api.ClientList, nil, &clients); err != nil { // Call warns if the node's state may be stale
		return nil, false, err
	}

	defer s.App.StartProgress("reading the keys and rules")()
	operators, err := s.OperatorList(ctx)
	if err != nil {
		return nil, false, err
	}
	c := &Cluster{Approvals: operators.Approvals, Operators: operators.Operators, Clients: clients.Clients}
	if c.Policy, err = s.PolicyShow(ctx); err != nil {
		return nil, false, err
	}

	const pageSize = 1000
	liveKeys := 0
	for key, err := range s.Keys(ctx, api.KeyListQuery{Prefix: prefix, Limit: pageSize}) {
		if err != nil {
			return nil, false, err
		}
		if !isDeleted(key) {
			liveKeys++
			if liveKeys > maxKeys {
				break
			}
		}
		c.Keys = append(c.Keys, key)
	}
	rules, err := describe.FetchAllRules(ctx, s.KeyRuleList)
	c.Rules = slices.DeleteFunc(rules.Rules, func(r api.KeyRule) bool { return !strings.HasPrefix(r.Key, prefix) })
	return c, liveKeys <= maxKeys, err
}
