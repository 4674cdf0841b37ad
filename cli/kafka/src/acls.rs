//! Responds to the requests about access control lists as a broker without an authorizer does.

use super::wire::ErrorCode;
use super::wire::messages::{
    AclCreationResult, CreateAclsRequest, CreateAclsResponse, DeleteAclsFilterResult,
    DeleteAclsRequest, DeleteAclsResponse, DescribeAclsResponse,
};

const NO_ACLS: &str = "Cairnlog has no ACLs: use `cairnlog token`";

pub(super) fn describe() -> DescribeAclsResponse {
    DescribeAclsResponse {
        error_code: ErrorCode::SECURITY_DISABLED,
        error_message: Some(NO_ACLS.to_owned()),
        ..Default::default()
    }
}

pub(super) fn create(request: &CreateAclsRequest) -> CreateAclsResponse {
    let result = AclCreationResult {
        error_code: ErrorCode::SECURITY_DISABLED,
        error_message: Some(NO_ACLS.to_owned()),
    };
    CreateAclsResponse { throttle_time_ms: 0, results: vec![result; request.creations.len()] }
}

pub(super) fn delete(request: &DeleteAclsRequest) -> DeleteAclsResponse {
    let result = DeleteAclsFilterResult {
        error_code: ErrorCode::SECURITY_DISABLED,
        error_message: Some(NO_ACLS.to_owned()),
        matching_acls: Vec::new(),
    };
    DeleteAclsResponse { throttle_time_ms: 0, filter_results: vec![result; request.filters.len()] }
}
