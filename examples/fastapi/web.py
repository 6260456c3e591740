from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse
from jobs import Invoice, Order, write_invoice

from sched_client import errors

api = FastAPI()


@api.post("/invoices", status_code=202)
async def order_invoice(order: Order) -> dict[str, str]:
    handle = await write_invoice.options(key=str(order.id)).aenqueue(order)
    return {"id": handle.id}


@api.get("/invoices/{id}")
async def get_invoice(id: str) -> Invoice:
    try:
        return await write_invoice.handle(id).aresult(timeout=2)
    except TimeoutError:
        raise HTTPException(202, "not written yet") from None
    except (errors.NotFound, errors.JobFailed):
        raise HTTPException(404, "no such invoice") from None


@api.exception_handler(errors.Unreachable)
async def try_later(request: Request, error: errors.Unreachable) -> JSONResponse:
    return JSONResponse({"detail": "please try again"}, 503)
