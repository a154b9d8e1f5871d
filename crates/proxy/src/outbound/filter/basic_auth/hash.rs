//! Compares a password with the hashes that `htpasswd` writes.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use data_encoding::BASE64;
use lictor_route_table::PasswordHash;
use md5::{Digest, Md5};

/// May block for a fraction of a second.
pub(super) fn matches(hash: PasswordHash<'_>, password: &[u8]) -> bool {
    let (computed, expected) = match hash {
        PasswordHash::Bcrypt(hash) => return bcrypt::verify(password, hash).unwrap_or(false),
        PasswordHash::Md5([prefix, salt, expected]) => {
            (md5_crypt(password, prefix.as_bytes(), salt.as_bytes()), expected)
        }
        PasswordHash::Sha1(expected) => (BASE64.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, password).as_ref()), expected),
        _ => return false,
    };
    verify_slices_are_equal(computed.as_bytes(), expected.as_bytes()).is_ok()
}

/// The default of `htpasswd`. The crates for MD5-crypt lack Apache's prefix, which is part of the input.
fn md5_crypt(password: &[u8], prefix: &[u8], salt: &[u8]) -> String {
    const ALPHABET: &[u8] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    const GROUPS: [&[usize]; 6] = [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];
    let md5 = |parts: &[&[u8]]| parts.iter().fold(Md5::new(), Md5::chain_update).finalize();
    let filler: Vec<u8> = md5(&[password, salt, password]).into_iter().cycle().take(password.len()).collect();
    let halvings = (0..).map(|shift| password.len() >> shift).take_while(|rest| *rest > 0);
    let bits: Vec<u8> = halvings.map(|rest| if rest % 2 == 1 { 0 } else { password[0] }).collect();
    let mut sum = md5(&[password, prefix, salt, &filler, &bits]);
    for round in 0..1000 {
        let [first, last] = if round % 2 == 1 { [password, &sum] } else { [&sum, password] };
        sum = md5(&[first, if round % 3 > 0 { salt } else { &[] }, if round % 7 > 0 { password } else { &[] }, last]);
    }
    let encode = |group: &[usize]| {
        let number = group.iter().fold(0, |number, at| number << 8 | usize::from(sum[*at]));
        (0..=group.len()).map(move |digit| char::from(ALPHABET[(number >> (6 * digit)) % 64]))
    };
    GROUPS.into_iter().flat_map(encode).collect()
}
