//go:build faults

package node

import (
	"context"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/fault"
)

// In a build with the tag "faults", environment variables let a test crash the node or make it misbehave at a
// chosen moment. See also package fault.

// injectFaults wraps c.Now, c.OpenDevice and files so that a test can control them. It returns the wrapped files.
func (c *Config) injectFaults(files datadir.Files) datadir.Files {
	c.Now = shiftedClock(c.Now)
	if open := c.OpenDevice; open != nil {
		c.OpenDevice = func(ctx context.Context, seal *hsm.Secret) (hsm.Token, error) {
			token, err := open(ctx, seal)
			if err == nil {
				token.Device = failpointDevice{token.Device}
			}
			return token, err
		}
	}
	return failpointFiles{files}
}

// failpointFiles adds a failpoint, at which a test can kill the process, before and after each change to a file.
type failpointFiles struct{ datadir.Files }

func (f failpointFiles) withFailpoints(op, name string, do func() error) error {
	fault.Failpoint("before " + op + " " + name)
	err := do()
	fault.Failpoint("after " + op + " " + name)
	return err
}

func (f failpointFiles) Write(name string, content []byte) error {
	return f.withFailpoints("write", name, func() error { return f.Files.Write(name, content) })
}

func (f failpointFiles) Append(name string, content []byte) error {
	return f.withFailpoints("append", name, func() error { return f.Files.Append(name, content) })
}

func (f failpointFiles) Remove(name string) error {
	return f.withFailpoints("remove", name, func() error { return f.Files.Remove(name) })
}

// failpointDevice adds a failpoint after each generation, unwrapping or deletion of a key.
type failpointDevice struct{ hsm.Device }

func (d failpointDevice) Generate(ctx context.Context, slot hsm.Slot, keyType hsm.KeyType,
	attributes hsm.Attributes) (hsm.Object, error) {
	defer fault.Failpoint("after Generate")
	return d.Device.Generate(ctx, slot, keyType, attributes)
}

func (d failpointDevice) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte,
	attributes hsm.Attributes) (hsm.Object, error) {
	defer fault.Failpoint("after Unwrap")
	return d.Device.Unwrap(ctx, slot, blob, attributes)
}

func (d failpointDevice) Delete(ctx context.Context, slot hsm.Slot) error {
	defer fault.Failpoint("after Delete")
	return d.Device.Delete(ctx, slot)
}

// clockOffsetEnv is an environment variable that names a file. The file contains a number of seconds to add to this
// node's clock, and is read each time the clock is.
const clockOffsetEnv = "KEYCUSTODIAN_CLOCK"

func shiftedClock(now func() time.Time) func() time.Time {
	path := os.Getenv(clockOffsetEnv)
	if path == "" {
		return now
	}
	return func() time.Time {
		content, err := os.ReadFile(path)
		if err != nil {
			return now()
		}
		seconds, err := strconv.Atoi(strings.TrimSpace(string(content)))
		if err != nil {
			return now()
		}
		return now().Add(time.Duration(seconds) * time.Second)
	}
}
