// Package keybackuptest imports the keys of a backup in tests. See [Import]. Its API may change in any release.
package keybackuptest

import (
	"bytes"
	"context"

	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
)

// Import opens the content of a backup file, and imports its keys.
func Import(
	ctx context.Context, call keybackup.Call, content []byte, options keybackup.Options,
) (keybackup.Report, error) {
	file, err := keybackup.Open(bytes.NewReader(content), options)
	if err != nil {
		return keybackup.Report{}, err
	}
	return file.Import(ctx, call)
}

// Through returns a [keybackup.Call] that sends its requests with c.
func Through(c *client.Client) keybackup.Call {
	return func(ctx context.Context, route string, request, response any) error {
		_, err := c.Do(ctx, route, request, response)
		return err
	}
}
