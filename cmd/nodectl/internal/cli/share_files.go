package cli

import (
	"cmp"
	"context"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/escrowfile"
	"github.com/keycustodian/keycustodian/internal/caller/userfile"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// ParseAtFlag reads --at: it returns how many share files are typed in at each member.
func ParseAtFlag(values []string) (parts []api.ImportPart, err error) {
	for _, text := range values {
		name, count, found := strings.Cut(text, "=")
		n, err := strconv.Atoi(cmp.Or(count, "1"))
		if err != nil || found && count == "" || n < 1 || n > fsm.MaxShareFiles {
			return nil, UsageErrorf("--at %.80q: want NODE=COUNT, of 1 to %d files", text, fsm.MaxShareFiles)
		}
		parts = append(parts, api.ImportPart{Node: name, Files: n})
	}
	return parts, nil
}

// ReadEscrow reads a person's escrow file. If name is a directory, the result has no content. The key in the file
// identity is read once, when it is first needed.
func (a *App) ReadEscrow(ctx context.Context, name, identity string) (file operator.EscrowFile, err error) {
	keys := sync.OnceValues(func() ([]*age.X25519Identity, error) { return a.ReadIdentities(ctx, identity) })
	file.Name, file.Identities = name, func(context.Context) ([]*age.X25519Identity, error) { return keys() }
	if userfile.IsDir(name) {
		return file, nil
	}
	content, err := ReadFile(ctx, name, escrow.MaxFileSize, "nodectl dkek escrow writes such files, NAME.escrow")
	if err != nil {
		return file, SecretFileError("FILE", err, secret.RedactKeyPath)
	}
	parsed, err := escrowfile.Parse(name, content)
	file.Content = parsed.Content
	return file, err
}

// PickEscrow is ReadEscrow for offline checks. It picks the file of the key's owner from a directory, and warns if
// the file is outdated. backupDirs are further directories whose backups may show that.
func (a *App) PickEscrow(
	ctx context.Context, name, identity string, preferences []escrowfile.Preference, backupDirs ...string,
) (operator.EscrowFile, error) {
	file, err := a.ReadEscrow(ctx, name, identity)
	if err != nil {
		return file, err
	}
	keys, err := file.Identities(ctx) // first, because verifying a large backup beside the file may use up the timeout
	if err != nil {
		return file, err
	}
	parsed, _ := escrowfile.Parse(name, file.Content) // fails only for a directory
	if file.Content == nil {
		current := a.ClusterID(ctx)
		preferences = append(slices.Insert(preferences, 0, escrowfile.PreferEncryptedTo(keys)), escrowfile.PreferCluster(current))
		if parsed, err = escrowfile.Select(a.Infof, name, preferences...); err != nil {
			return file, err
		}
		file.Name, file.Content = parsed.Path, parsed.Content
	}
	successor := a.SuccessorClusterID(parsed.Sharing.Plan.Cluster.String())
	if warning := parsed.OutdatedWarning(ctx, a.StartProgress, successor, backupDirs...); warning != "" {
		a.Infof("warning: %s", warning)
	}
	return file, nil
}

// ClusterID returns the ID in the cluster file, or "" if that cannot be read.
func (a *App) ClusterID(ctx context.Context) string {
	file, _ := a.ReadClusterFile(ctx)
	return cmp.Or(file, &client.ClusterFile{}).Cluster.ID
}

// SuccessorClusterID returns the ID in the current cluster file if a rebuild has set aside that of the given cluster, or else
// "". The user may have named either file with --cluster.
func (a *App) SuccessorClusterID(cluster string) string {
	path := strings.TrimSuffix(a.ClusterPath(), clusterfile.FormerPath("", cluster))
	if _, err := os.Stat(clusterfile.FormerPath(path, cluster)); err != nil {
		return ""
	} else if current, err := client.ReadClusterFile(path); err == nil && current.Cluster.ID != cluster {
		return current.Cluster.ID
	}
	return ""
}
