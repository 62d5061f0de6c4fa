package sealcmd

import (
	"context"
	"fmt"
	"path/filepath"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
)

// RenewStoredSeal replaces the seal secret that this machine stores for the named node by a new one, and writes its
// copy to copyDir. configPath is the value of --config.
func RenewStoredSeal(ctx context.Context, a *cli.App, configPath, name, copyDir string) error {
	local := *a // LoadLocalNode directs the App to the node's socket
	node, err := LoadLocalNode(ctx, &local, configPath)
	if err != nil {
		return err
	}
	stored := settings.LocateSeal(&node.Config, node.Path)
	if node.Name != name || stored.Path == "" {
		return cli.WithHint("on that node, pass its configuration with --config FILE; if you enter its seal secret "+
			"at each start, run nodectl device reseal there before it restarts",
			fmt.Errorf("cannot change the seal secret of %s, because it was not found on this machine", name))
	}
	present := cli.SecretInput{Name: "current seal secret", IsSealSecret: true}
	if present.Value, err = stored.ReadSeal(ctx); err != nil {
		return err
	}
	defer present.Value.Wipe()
	copyPath := filepath.Join(copyDir, name+"-"+time.Now().Format("20060102-150405")+".seal")
	next := cli.SecretInput{Name: "new seal secret", IsSealSecret: true, Source: "file:" + copyPath}
	result, err := reseal(ctx, &local, node, present, next)
	if err == nil {
		a.Infof("%s; its copy is %s", result, copyPath)
	}
	return err
}
