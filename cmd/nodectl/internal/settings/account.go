package settings

import (
	"os"
	"os/user"
	"strconv"
	"syscall"
)

// ServiceCredential returns the credential with which root can start a process as the user of an installed node. It
// returns nil if the caller is not root, or if that user does not exist.
func ServiceCredential() (*syscall.Credential, error) {
	account, err := user.Lookup(ServiceName)
	if err != nil || os.Geteuid() != 0 {
		return nil, nil
	}
	groups, err := account.GroupIds()
	if err != nil {
		return nil, err
	}
	var ids []uint32
	for _, text := range append([]string{account.Uid, account.Gid}, groups...) {
		id, err := strconv.ParseUint(text, 10, 32)
		if err != nil {
			return nil, err
		}
		ids = append(ids, uint32(id))
	}
	return &syscall.Credential{Uid: ids[0], Gid: ids[1], Groups: ids[2:]}, nil
}
