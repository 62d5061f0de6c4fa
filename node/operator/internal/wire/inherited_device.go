package wire

// PreviousMemberSuffix is appended to the member name of a device that a rebuilt cluster has inherited from its
// predecessor. Only earlier releases stored such names.
// New nodes often reuse the old names, and neither a person who wipes a device nor a command may confuse the two.
// The suffix is stored in the replicated state and covered by a plan's digest, so it must never change.
const PreviousMemberSuffix = " (before the rebuild)"
