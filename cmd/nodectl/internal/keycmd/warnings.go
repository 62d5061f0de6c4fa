package keycmd

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// warnIfSingleClient warns if a new key is restricted to one client, and so depends on that client's own key.
func warnIfSingleClient(a *cli.App, name string, clients []string) {
	if len(clients) == 1 {
		a.Infof("warning: only one client can use %s. If that client's key is lost or replaced, %[1]s is locked "+
			"until operators approve another one: nodectl key set %[1]s --client CLIENT", name)
	}
}

// warnIfUnusable warns if none of the clients to which a key is restricted exists, or if the newest version is
// deleted, so that encryption and signing must specify a version. It prints nothing if all versions are deleted.
func warnIfUnusable(a *cli.App, key api.Key) {
	if !slices.ContainsFunc(key.Versions, describe.IsLiveVersion) {
		return
	}
	if len(key.Clients) > 0 && len(key.AbsentClients) == len(key.Clients) {
		a.Infof("warning: nobody can use %s: it is restricted to clients that do not exist or are logins "+
			"(which cannot use a restricted key). To allow another client, "+
			"run nodectl key set %[1]s --client CLIENT", key.Name)
	}
	if !describe.IsLiveVersion(key.Versions[len(key.Versions)-1]) {
		a.Infof("warning: the newest version of %s is deleted, so to encrypt or sign you must specify an "+
			"older version until you run nodectl key rotate %[1]s", key.Name)
	}
}

// DescribeDeletionEffects returns the warnings about deleting ref, which is NAME, NAME@VERSION or NAME@RANGES. It
// returns none if the key cannot be fetched. It sends its request through call.
func DescribeDeletionEffects(
	ctx context.Context, call func(ctx context.Context, route string, request, response any) error, ref string,
) []string {
	query, ranges := fsm.CutVersionRanges(ref)
	var key api.Key
	if err := call(ctx, api.KeyShow, api.KeyQuery{Key: query}, &key); err != nil {
		return nil
	}
	_, versionText, _ := strings.Cut(query, "@")
	number, err := strconv.ParseUint(versionText, 10, 32)
	isSingleVersion := err == nil

	var effects []string
	if isSingleVersion {
		ranges = fsm.FormatVersionRanges([]uint64{number})
		effects = append(effects, describeVersionDeletion(ref, key, number))
	}
	effects = append(effects, describeDataKeyEffect(ref, key, ranges))
	return slices.DeleteFunc(effects, func(effect string) bool { return effect == "" })
}

// describeDataKeyEffect returns a warning if ref includes versions that wrap data keys of a host program, or "".
// selected has the versions in ref, and is empty if ref is the whole key.
func describeDataKeyEffect(ref string, key api.Key, selected fsm.VersionRanges) string {
	count, leavesVersion := 0, false
	for _, v := range key.Versions {
		switch {
		case !describe.IsLiveVersion(v):
		case selected == "" || selected.Has(uint64(v.Number)):
			count += v.DataKeys
		default:
			leavesVersion = true
		}
	}
	if count == 0 || !leavesVersion { // the node refuses to delete the last version
		return ""
	}
	return fmt.Sprintf("%s still wraps %s of the host program, so its destruction will wait. "+
		"The values under those data keys may be unreadable until you run nodectl key undelete %[1]s. "+
		"Delete it only after the leader has rewrapped the data keys under a newer version",
		ref, words.Count(count, "data key"))
}

// describeVersionDeletion returns a warning if ref, which names the given version of key, is the key's newest or last
// remaining version. It returns "" otherwise.
func describeVersionDeletion(ref string, key api.Key, number uint64) string {
	isOtherLiveVersion := func(v api.KeyVersion) bool { return v.Number != uint32(number) && describe.IsLiveVersion(v) }
	if !slices.ContainsFunc(key.Versions, isOtherLiveVersion) {
		return fmt.Sprintf(
			"%s is the last version: without it %s cannot be rotated, and its name cannot be used for another key",
			ref, key.Name)
	}
	if uint32(number) != key.Newest {
		return ""
	}
	return fmt.Sprintf("%s is the newest version: %s will not encrypt or sign unless a version is specified, and "+
		"scheduled rotation will stop. To avoid that, rotate first: nodectl key rotate %[2]s", ref, key.Name)
}
