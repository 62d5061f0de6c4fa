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

// This file handles the offline files from which the DKEK (device key encryption key) can be reconstructed. An escrow
// file contains one person's share of the DKEK, encrypted to that person's age key.

// ParseAtFlag parses the values of --at, which specify how many share files will be entered on each member. A value
// has the form NODE=COUNT, or NODE for one file.
func ParseAtFlag(values []string) (parts []api.ImportPart, err error) {
	for _, text := range values {
		name, count, found := strings.Cut(text, "=")
		n, err := strconv.Atoi(cmp.Or(count, "1"))
		if err != nil || (found && count == "") || n < 1 || n > fsm.MaxShareFiles {
			return nil, UsageErrorf("--at %.80q: want NODE=COUNT, of 1 to %d files", text, fsm.MaxShareFiles)
		}
		parts = append(parts, api.ImportPart{Node: name, Files: n})
	}
	return parts, nil
}

// ReadEscrow reads a person's escrow file. If name is a directory, the result has no content. identity is the path of
// the age key file, which is read once, on the first call to file.Identities.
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

// PickEscrow is like [App.ReadEscrow], for offline checks. If name is a directory, it selects a file in it, preferring
// one that is encrypted to identity. It warns if local files, including the backups in backupDirs, show that the escrow
// file is outdated.
func (a *App) PickEscrow(
	ctx context.Context, name, identity string, preferences []escrowfile.Preference, backupDirs ...string,
) (operator.EscrowFile, error) {
	file, err := a.ReadEscrow(ctx, name, identity)
	if err != nil {
		return file, err
	}

	// Read the keys first, because verifying a large backup next to the file may use up the timeout.
	keys, err := file.Identities(ctx)
	if err != nil {
		return file, err
	}
	parsed, _ := escrowfile.Parse(name, file.Content) // fails only for a directory
	if file.Content == nil {
		current := a.ClusterID(ctx)
		preferences = slices.Insert(preferences, 0, escrowfile.PreferEncryptedTo(keys))
		preferences = append(preferences, escrowfile.PreferCluster(current))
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

// ClusterID returns the cluster ID from the cluster file, or "" if the file cannot be read.
func (a *App) ClusterID(ctx context.Context) string {
	file, _ := a.ReadClusterFile(ctx)
	return cmp.Or(file, &client.ClusterFile{}).Cluster.ID
}

// SuccessorClusterID returns the ID of the cluster that was rebuilt from the given cluster, or "" if none is known. It
// detects a rebuild by the old cluster file that is preserved next to the current one. --cluster may name either file.
func (a *App) SuccessorClusterID(cluster string) string {
	path := strings.TrimSuffix(a.ClusterPath(), clusterfile.FormerPath("", cluster))
	if _, err := os.Stat(clusterfile.FormerPath(path, cluster)); err != nil {
		return ""
	} else if current, err := client.ReadClusterFile(path); err == nil && current.Cluster.ID != cluster {
		return current.Cluster.ID
	}
	return ""
}
