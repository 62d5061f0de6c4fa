/*
 * A PKCS#11 module that passes every call on to SoftHSM2, except for faults that a file next
 * to it asks for. NAME.so.trouble has the name of a function and one of these:
 *
 *     crash        the process ends by a signal
 *     hang         the call does not return
 *     deadlock     neither the call nor any later one in this process returns
 *     finalize     the module forgets everything before the call
 *     sessions     every session is closed before the call
 *     return CODE  the call is not made
 *     after CODE   the call is made, and reported as failed
 *     slow MICROS  every call takes longer
 *
 * The fault happens once, and the file is deleted then; only "slow" stays. The other files:
 *
 *     NAME.so.hidden  mechanisms, hexadecimal, that are left out of the token's list
 *     NAME.so.flags   flags, hexadecimal, that are added to the token's own
 *     NAME.so.maker   if it exists, the module hides that SoftHSM made the token
 *     NAME.so.limit   how many sessions the token allows
 *
 * Each function is called with eight words, the most that any takes. The machines that this
 * is built on ignore surplus arguments.
 */
#include "softhsm.h"

typedef CK_RV (*any)(CK_ULONG, CK_ULONG, CK_ULONG, CK_ULONG, CK_ULONG, CK_ULONG, CK_ULONG, CK_ULONG);

static char path[4096]; /* of the file that asks for a fault */
static int sessions;    /* that are open */
static _Atomic int deadlocked;

/* limit returns how many sessions the token allows, or 0 for any number. */
static int limit(void)
{
	int most = 0;
	FILE *file = beside("limit", "r");
	if (file != NULL) {
		most = fscanf(file, "%d", &most) == 1 ? most : 0;
		fclose(file);
	}
	return most;
}

/* stores reports whether there is room for what a call stores. */
static int stores(const char *name, const CK_ULONG *a)
{
	static const struct { const char *name; int template, objects; } makes[] = {
		{"C_CreateObject", 1, 1}, {"C_GenerateKey", 2, 1}, {"C_GenerateKeyPair", 2, 2}, {"C_UnwrapKey", 5, 1},
	};
	for (unsigned m = 0; m < sizeof makes / sizeof *makes; m++)
		if (strcmp(name, makes[m].name) == 0)
			return fits((const CK_ATTRIBUTE *)a[makes[m].template], a[makes[m].template + 1], makes[m].objects);
	return 1;
}

static CK_RV call(const char *name, any function, const CK_ULONG *a)
{
	char wanted[64], what[64];
	unsigned long code = 0;
	while (deadlocked)
		pause();
	if (!stores(name, a))
		return no_room;
	FILE *file = access(path, F_OK) == 0 ? fopen(path, "r") : NULL;
	int fields = 0;
	if (file != NULL) {
		fields = fscanf(file, "%63s %63s %lx", wanted, what, &code);
		fclose(file);
	}
	if (fields < 2 || strcmp(wanted, name) != 0)
		return function(a[0], a[1], a[2], a[3], a[4], a[5], a[6], a[7]);
	if (strcmp(what, "slow") == 0) {
		usleep(code);
		return function(a[0], a[1], a[2], a[3], a[4], a[5], a[6], a[7]);
	}
	unlink(path);
	if (strcmp(what, "crash") == 0)
		abort();
	if (strcmp(what, "deadlock") == 0)
		deadlocked = 1;
	if (strcmp(what, "hang") == 0 || deadlocked)
		for (;;)
			pause();
	if (strcmp(what, "return") == 0)
		return code;
	if (strcmp(what, "finalize") == 0)
		real->C_Finalize(NULL);
	if (strcmp(what, "finalize") == 0 || strcmp(what, "sessions") == 0)
		sessions = 0;
	if (strcmp(what, "sessions") == 0) {
		CK_SLOT_ID slots[16];
		CK_ULONG count = 16;
		if (real->C_GetSlotList(CK_TRUE, slots, &count) == CKR_OK)
			while (count > 0)
				real->C_CloseAllSessions(slots[--count]);
	}
	CK_RV rv = function(a[0], a[1], a[2], a[3], a[4], a[5], a[6], a[7]);
	return strcmp(what, "after") == 0 ? code : rv;
}

#define CK_PKCS11_FUNCTION_INFO(name) \
static CK_RV our_##name(CK_ULONG a, CK_ULONG b, CK_ULONG c, CK_ULONG d, CK_ULONG e, CK_ULONG f, CK_ULONG g, CK_ULONG h) \
{ \
	const CK_ULONG all[8] = {a, b, c, d, e, f, g, h}; \
	return call(#name, (any)real->name, all); \
}
#include "pkcs11f.h"
#undef CK_PKCS11_FUNCTION_INFO

static CK_RV open_session(CK_SLOT_ID slot, CK_FLAGS flags, void *data, CK_NOTIFY notify, CK_SESSION_HANDLE_PTR session)
{
	int most = limit();
	if (__sync_add_and_fetch(&sessions, 1) > most && most > 0) {
		__sync_sub_and_fetch(&sessions, 1);
		return CKR_SESSION_COUNT;
	}
	CK_RV rv = our_C_OpenSession(slot, flags, (CK_ULONG)data, (CK_ULONG)notify, (CK_ULONG)session, 0, 0, 0);
	if (rv != CKR_OK)
		__sync_sub_and_fetch(&sessions, 1);
	return rv;
}

static CK_RV close_session(CK_SESSION_HANDLE session)
{
	CK_RV rv = our_C_CloseSession(session, 0, 0, 0, 0, 0, 0, 0);
	if (rv == CKR_OK)
		__sync_sub_and_fetch(&sessions, 1);
	return rv;
}

static CK_RV finalize(void *reserved)
{
	sessions = 0;
	return our_C_Finalize((CK_ULONG)reserved, 0, 0, 0, 0, 0, 0, 0);
}

static CK_RV mechanisms(CK_SLOT_ID slot, CK_MECHANISM_TYPE_PTR list, CK_ULONG_PTR count)
{
	CK_RV rv = real->C_GetMechanismList(slot, list, count);
	FILE *file = list != NULL && rv == CKR_OK ? beside("hidden", "r") : NULL;
	unsigned long hidden;
	while (file != NULL && fscanf(file, "%lx", &hidden) == 1)
		for (CK_ULONG i = 0; i < *count; i++)
			if (list[i] == hidden)
				list[i--] = list[--*count];
	if (file != NULL)
		fclose(file);
	return rv;
}

static CK_RV token_info(CK_SLOT_ID slot, CK_TOKEN_INFO_PTR info)
{
	const CK_ULONG all[8] = {slot, (CK_ULONG)info};
	CK_RV rv = call("C_GetTokenInfo", (any)real->C_GetTokenInfo, all);
	FILE *file = rv == CKR_OK ? beside("flags", "r") : NULL;
	unsigned long flags;
	if (file != NULL) {
		if (fscanf(file, "%lx", &flags) == 1)
			info->flags |= flags;
		fclose(file);
	}
	if (rv == CKR_OK && limit() > 0)
		info->ulMaxSessionCount = info->ulMaxRwSessionCount = limit();
	if (rv == CKR_OK && (file = beside("maker", "r")) != NULL) {
		memset(info->manufacturerID, 'X', sizeof info->manufacturerID);
		fclose(file);
	}
	return rv;
}

CK_RV C_GetFunctionList(CK_FUNCTION_LIST_PTR_PTR list)
{
	Dl_info self;
	CK_RV rv = over_softhsm(list);
	if (rv != CKR_OK || dladdr((void *)C_GetFunctionList, &self) == 0)
		return rv;
	snprintf(path, sizeof path, "%s.trouble", self.dli_fname);
	no_room = CKR_FUNCTION_FAILED;
#define CK_PKCS11_FUNCTION_INFO(name) ours.name = (CK_##name)our_##name;
#include "pkcs11f.h"
#undef CK_PKCS11_FUNCTION_INFO
	ours.C_GetFunctionList = C_GetFunctionList;
	ours.C_OpenSession = open_session;
	ours.C_CloseSession = close_session;
	ours.C_Finalize = finalize;
	ours.C_GetMechanismList = mechanisms;
	ours.C_GetTokenInfo = token_info;
	return CKR_OK;
}
