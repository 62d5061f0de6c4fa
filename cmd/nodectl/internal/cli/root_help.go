package cli

import "github.com/spf13/cobra"

const rootHelp = `nodectl runs the nodes of a keycustodian cluster, manages the cluster and uses its keys.
The cluster file (NODECTL_CLUSTER) selects the cluster, and the key file (NODECTL_KEY)
identifies you.`

const rootExample = `  nodectl demo                  # see it work on this machine
  nodectl person new alice      # set-up, step 1: each person
  nodectl node setup --help     # step 2: each machine
  nodectl cluster setup --help  # step 3: the operators together
  nodectl cluster diagnose      # find out what is wrong`

const conventions = `The cluster file selects the cluster, and the key file identifies the caller:

  NODECTL_ADDR      addresses, host:port,host:port or unix:/path (or --addr)
  NODECTL_CLUSTER   the cluster file                             (or --cluster)
  NODECTL_KEY       the caller's key file                        (or --key)

The defaults are ~/.config/keycustodian/cluster.json and key.pem in that directory.
To use a key in ssh-agent, specify its public key file, or ssh-agent:NAME, where
NAME is the key's comment or fingerprint.

NODE is the name or ID of a node. You can shorten either to a unique prefix, which
for an ID must have at least 4 characters. Commands that cannot be undone (cluster
remove, key destroy-except) require the full name, or at least 4 characters of
the ID.

A flag that restricts or verifies something, such as --usage or --kcv, rejects an empty
value, so that an unset shell variable cannot disable it. An empty prefix is valid, and
matches every key. An empty filter of key list or audit matches everything.

On a terminal, tables are shortened to fit its width unless you pass -o wide. A pipe
gets the same text, with all columns. The text may change, so scripts should use -o json.

With -o json, an error is printed as JSON on the last line of stderr, with the fields
"code" and "message", and "hint" if there is one. The code is either the node's error
code or one of usage, unreachable, outcome_unknown (with "request_id") and failed. If
the code is unapproved, "pending" contains the ceremony that is waiting for approvals.
Only results are printed on stdout.

A flag such as --out replaces a file atomically, so its directory must be writable.
The file retains its owner, group, mode and ACL, except that secret output has at most
mode 0600 and no ACL. An empty file with mode 0600, as from mktemp, gets the mode of a
new file. Another user's file in a shared directory becomes yours. A symbolic link is
followed if you or root own it. Other hard links retain the old content.

Help texts cite pages such as docs/tasks/keys.md. The packages install the docs
directory in /usr/share/doc/keycustodian or /usr/share/doc/keycustodian-hardware.

Exit codes:

  0  success
  1  failure
  2  usage error
  3  the node is sealed or there is no quorum; try again
  4  the node permanently refuses to use its data directory (nodectl run)
  5  the attestation statement is invalid (nodectl key attest)
  6  there is no attestation statement (nodectl key attest)
  7  the cluster differs from the file (nodectl apply)`

// ConventionsCommand returns the help topic about what all commands have in common.
func ConventionsCommand() *cobra.Command {
	return &cobra.Command{
		Use: "conventions", Short: "explain the flags, output and exit codes of all commands", Long: conventions,
		Example: "  nodectl help conventions", Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error { return c.Help() },
	}
}
