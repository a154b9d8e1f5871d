//! Which commands change the version by which servers decide to check permissions again.

use lictor_state::access::AclVersion;

use super::Runner;

#[test]
fn only_tokens_policies_and_roles_change_the_acl_version() {
    let cases = [
        ("time 1767225600", false),
        ("make policy p1 name=readers rights=key:app/*:read", true),
        ("make role r1 name=team policies=readers", true),
        ("make token t1 roles=team", true),
        ("token brief services=db expires=1767225700", true),
        ("set app/a 1", false),
        (r#"register {"Node":"n1","Address":"10.0.0.1","Service":{"Service":"web","Port":80}}"#, false),
        ("change token t1 policies=readers", true),
        ("remove role r1", true),
        ("remove policy p1", true),
        ("time 1767225800", false),
        // This write removes the token that has expired.
        ("set app/a 2", true),
        ("set app/a 3", false),
        ("remove token t1", true),
    ];

    let mut runner = Runner::default();
    for (line, is_changed) in cases {
        let before = runner.published.look(AclVersion::new);
        let output = runner.line(line);

        assert_eq!(!before.is_same(&runner.published.look(AclVersion::new)), is_changed, "{line}: {output:?}");
    }
}
