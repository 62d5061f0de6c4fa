package cli

import "github.com/spf13/cobra"

const rootHelp = `nodectl runs a node of a keycustodian cluster, and is the tool of its operators and clients.
The cluster file (NODECTL_CLUSTER) says which cluster to use, and the key file (NODECTL_KEY)
who you are.`

const rootExample = `  nodectl demo                  # see it work on this machine
  nodectl person new alice      # set-up, step 1: each person
  nodectl node setup --help     # step 2: each machine
  nodectl cluster setup --help  # step 3: the operators together
  nodectl cluster diagnose      # find out what is wrong`

const conventions = `The cluster file says which cluster to use, and the key file who the caller is:

  NODECTL_ADDR      addresses, host:port,host:port or unix:/path (or --addr)
  NODECTL_CLUSTER   the cluster file                             (or --cluster)
  NODECTL_KEY       the caller's key file                        (or --key)

Without them ~/.config/keycustodian/cluster.json and key.pem are used.
For a key in ssh-agent, give the file of its public key, or ssh-agent:NAME with
its comment or fingerprint.

NODE is the name of a node or its ID. The beginning of either is enough if it fits
one node only; of an ID at least 4 characters, since fewer could be the beginning
of a name. Commands that cannot be undone (cluster remove, cluster leave, key
destroy-except) need the whole name, or at least 4 characters of the ID.

On a terminal, tables are fitted to its width; -o wide shows everything. In a pipe
they always have all columns.

With -o json, an error is one line of JSON, the last on stderr. It has "code",
"message" and "hint". The code is that of the node's refusal, or usage, unreachable,
outcome_unknown (with "request_id") or failed. With the code unapproved, "pending"
has the ceremony that waits for approvals. Stdout only ever has the result.

Exit codes: 0 done, 1 failed, 2 usage, 3 sealed or no quorum (try again), 4 nodectl
run only: the node permanently refuses its data folder. nodectl key attest also
exits with 5 for an invalid statement, and with 6 if there is none. nodectl apply exits
with 7 if the cluster differs from the file.`

// ConventionsCommand returns the help topic about what all commands have in common.
func ConventionsCommand() *cobra.Command {
	return &cobra.Command{
		Use: "conventions", Short: "explain the flags, output and exit codes of all commands", Long: conventions,
		Example: "  nodectl help conventions", Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error { return c.Help() },
	}
}
