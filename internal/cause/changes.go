package cause

// Lasting changes by a removed operator, which the other operators may want to undo. None has operands.
const (
	UnwantedApprovedChange    Kind = "unwanted_approved_change"
	UnwantedMemberRemoval     Kind = "unwanted_member_removal"
	UnwantedDeviceRetirement  Kind = "unwanted_device_retirement"
	UnwantedClientRemoval     Kind = "unwanted_client_removal"
	UnwantedClientPermissions Kind = "unwanted_client_permissions"
	UnwantedClientLimit       Kind = "unwanted_client_limit"
	UnwantedKey               Kind = "unwanted_key"
	UnwantedImport            Kind = "unwanted_import"
	UnwantedExport            Kind = "unwanted_export"
	UnwantedDisabling         Kind = "unwanted_disabling"
	UnwantedEnabling          Kind = "unwanted_enabling"
	UnwantedUndeletion        Kind = "unwanted_undeletion"
	UnwantedDeletion          Kind = "unwanted_deletion"
	UnwantedWaiver            Kind = "unwanted_waiver"
	UnwantedKeyLabels         Kind = "unwanted_key_labels"
	UnwantedKeyCertificate    Kind = "unwanted_key_certificate"
	UnwantedIssuance          Kind = "unwanted_issuance"
	UnwantedHoldRelease       Kind = "unwanted_hold_release"
	UnwantedKeyAttestation    Kind = "unwanted_key_attestation"
	UnwantedKeySchedule       Kind = "unwanted_key_schedule"
)
