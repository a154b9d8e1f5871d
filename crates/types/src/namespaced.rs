//! Service names that are scoped by a Kubernetes namespace: `NAMESPACE_NAME`.
//!
//! No Kubernetes name contains `_`, so no two pairs give the same mesh name. The namespace comes first, so that a suffix
//! such as `-sidecar-proxy` stays inside the namespace, and an ACL prefix rule can cover it.

const SEPARATOR: char = '_';

/// Returns the mesh name of the service `name` in `namespace`.
pub fn join(namespace: &str, name: &str) -> String {
    format!("{namespace}{SEPARATOR}{name}")
}

/// Returns the namespace and the short name of a mesh name, if [`join`] can have made it from Kubernetes names.
pub fn split(mesh_name: &str) -> Option<(&str, &str)> {
    let (namespace, name) = mesh_name.split_once(SEPARATOR)?;
    (!namespace.is_empty() && !name.is_empty() && !name.contains(SEPARATOR)).then_some((namespace, name))
}

/// Returns `NAME.NAMESPACE`, which people read and write, or `mesh_name` itself if it has no namespace.
#[doc(hidden)]
pub fn dotted(mesh_name: &str) -> String {
    split(mesh_name).map_or_else(|| mesh_name.to_owned(), |(namespace, name)| format!("{name}.{namespace}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dashes_do_not_make_names_collide() {
        assert_eq!(split(&join("team-a", "api")), Some(("team-a", "api")));
        assert_eq!(split(&join("team", "a-api")), Some(("team", "a-api")));
    }

    #[test]
    fn other_names_have_no_namespace() {
        assert_eq!(["api", "_api", "api_", "a_b_c"].map(split), [None; 4]);
    }
}
