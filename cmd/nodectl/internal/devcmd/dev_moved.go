package devcmd

import (
	"cmp"
	"context"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// This file handles a cluster directory that was moved or copied since it was last used. The nodes'
// configurations contain absolute paths, which would otherwise still point into the old directory.
// The root is the cluster directory. A node's setting "dir" has the form ROOT/NODE/data.

// findOldRoot returns the cluster directory for which a node's settings were written. It returns ""
// if that is root, possibly under another path, or if it cannot be determined.
func findOldRoot(root, node string, values map[string]string) string {
	nodeDir := filepath.Dir(values["dir"])
	oldRoot := filepath.Dir(nodeDir)
	if filepath.Base(nodeDir) != node || oldRoot == root {
		return ""
	}
	here, err := os.Stat(root)
	if err != nil {
		return ""
	}
	if there, err := os.Stat(oldRoot); err == nil && os.SameFile(here, there) {
		return ""
	}
	return oldRoot
}

// moveSettings rewrites the paths in a node's settings with movePath.
func moveSettings(values map[string]string, from, to string) {
	for name, value := range values {
		switch name {
		case "device", "scratch":
			values[name] = moveURI(value, from, to)
		default:
			values[name] = movePath(value, from, to)
		}
	}
}

// movePath rewrites a path below the directory from, so that it is below to. The path may have the prefix "file:".
// It returns any other value unchanged.
func movePath(value, from, to string) string {
	path, hasScheme := strings.CutPrefix(value, "file:")
	below, found := strings.CutPrefix(path, from+"/")
	if !found {
		return value
	}
	path = filepath.Join(to, below)
	if hasScheme {
		return "file:" + path
	}
	return path
}

// moveURI applies movePath to the path and the parameter values of a device URI.
func moveURI(uri, from, to string) string {
	scheme, rest, _ := strings.Cut(uri, ":")
	path, query, hasQuery := strings.Cut(rest, "?")
	uri = scheme + ":" + moveEscaped(path, from, to)
	if !hasQuery {
		return uri
	}
	parameters := strings.Split(query, "&")
	for i, parameter := range parameters {
		if name, value, found := strings.Cut(parameter, "="); found {
			parameters[i] = name + "=" + moveEscaped(value, from, to)
		}
	}
	return uri + "?" + strings.Join(parameters, "&")
}

// moveEscaped applies movePath to a percent-encoded part of a URI.
func moveEscaped(text, from, to string) string {
	value, err := url.PathUnescape(text)
	if err != nil {
		return text
	}
	moved := movePath(value, from, to)
	if moved == value {
		return text
	}
	// EscapedPath does not escape every character that is special in a device URI.
	return strings.NewReplacer("&", "%26", "+", "%2B", ";", "%3B", "|", "%7C").
		Replace((&url.URL{Path: moved}).EscapedPath())
}

// relocate points a node's settings at root if the cluster was moved. It does not save them:
// commitMove does, after checking that the cluster is not running in the old directory.
func (n *devNode) relocate(root string, values map[string]string) error {
	n.oldRoot = findOldRoot(root, n.name, values)
	if n.oldRoot == "" {
		return nil
	}
	moveSettings(values, n.oldRoot, root)
	// Choose the socket again if it was in a temporary directory, or if its new path is too long.
	if socket := values["socket"]; filepath.Dir(socket) != n.dir || len(socket) > maxSocketPath {
		var err error
		if values["socket"], err = n.newSocket(); err != nil {
			return err
		}
	}
	return nil
}

// commitMove saves the relocated settings and rewrites the file "env", if the cluster was moved.
// Moved or not, it fails if one of the nodes is already running from another directory.
func (d *devCluster) commitMove(ctx context.Context) error {
	// A copy has its own Unix sockets, but the same TCP addresses as the original.
	for _, n := range d.nodes {
		if n.isRunning(ctx) || !d.runsElsewhere(ctx, n) {
			continue
		}
		where := cmp.Or(n.oldRoot, "another directory")
		return cli.WithHint("a cluster and its copy cannot run at the same time: "+
			"stop the running one first, or create a new cluster in an empty directory",
			fmt.Errorf("%s of %s is already running from %s: one directory is a copy of the other",
				n.name, d.dir, where))
	}

	movedFrom := ""
	for _, n := range d.nodes {
		if n.oldRoot == "" {
			continue
		}
		if err := n.writeSettings(); err != nil {
			return err
		}
		movedFrom = n.oldRoot
	}
	if movedFrom == "" {
		return nil
	}
	d.app.Infof("this directory was moved or copied from %s; updating the paths in the node configurations and in %s",
		movedFrom, filepath.Join(d.dir, "env"))
	return d.writeEnv()
}

// runsElsewhere reports whether a member of this cluster responds at n's TCP address.
// The caller has already found that nothing responds at n's Unix socket.
func (d *devCluster) runsElsewhere(ctx context.Context, n *devNode) bool {
	file, err := client.ReadClusterFile(d.clusterFile)
	if err != nil { // there is no cluster yet
		return false
	}
	config := file.Config(nil) // a health check needs no client key
	config.Addresses, config.Timeout = []string{n.listen}, time.Second
	c, err := client.New(config)
	if err != nil {
		return false
	}
	defer c.Close()
	_, err = c.Do(ctx, api.HealthState, nil, new(api.Health))
	return err == nil
}
